from pathlib import Path
from typing import Annotated

from fastapi import FastAPI, Header
from fastapi.responses import PlainTextResponse
from fastapi.staticfiles import StaticFiles
from multibeam import sign_token

SECRET = Path("secret.key").read_text()
TOPIC = "chat.general.messages"

# The tutorial believes the user name that the page sends. A real application takes it from its login session.
User = Annotated[str, Header(alias="x-user")]

app = FastAPI()


@app.get("/token", response_class=PlainTextResponse)
async def token(user: User) -> str:
    return sign_token(
        SECRET, user, publish=[TOPIC], subscribe=[TOPIC, f"$presence.{TOPIC}"], info={"name": user.title()}
    )


app.mount("/", StaticFiles(directory="page", html=True))
