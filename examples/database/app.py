import os

import psycopg
from fastapi import FastAPI
from fastapi.responses import FileResponse
from multibeam.blocking import HttpApi
from psycopg.rows import dict_row

app = FastAPI()
push = HttpApi("http://127.0.0.1:7480")


@app.get("/snapshot")
def snapshot() -> dict:
    # The cursor has to come first. A change between these two steps then reaches the page twice, instead of never.
    cursor = push.current_cursor("tasks")
    with psycopg.connect(os.environ["DATABASE_URL"], row_factory=dict_row) as database:
        return {"cursor": cursor, "tasks": database.execute("select * from tasks").fetchall()}


@app.get("/")
def page() -> FileResponse:
    return FileResponse("index.html")
