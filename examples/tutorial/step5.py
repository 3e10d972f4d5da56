from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import Body, FastAPI, Header, HTTPException
from fastapi.responses import PlainTextResponse
from fastapi.staticfiles import StaticFiles
from multibeam import Client, sign_token

SECRET = Path("secret.key").read_text()
TOPIC = "chat.general.messages"

# The tutorial believes the user name that the page sends. A real application takes it from its login session.
User = Annotated[str, Header(alias="x-user")]


# region: back-end
def back_end_token() -> str:
    return sign_token(SECRET, "back-end", publish=[TOPIC], manage=["backend"])


@asynccontextmanager
async def lifespan(app: FastAPI):
    app.state.push = Client("127.0.0.1:7400", token=back_end_token)
    yield
    await app.state.push.close()


app = FastAPI(lifespan=lifespan)


@app.post("/messages")
async def send(user: User, text: Annotated[str, Body()]) -> None:
    if "spam" in text:
        raise HTTPException(400, "No spam, please.")
    await app.state.push.publish(TOPIC, text, headers={"author": user})
    # endregion


@app.get("/token", response_class=PlainTextResponse)
async def token(user: User) -> str:
    return sign_token(SECRET, user, subscribe=[TOPIC, f"$presence.{TOPIC}"], info={"name": user.title()})


app.mount("/", StaticFiles(directory="page", html=True))
