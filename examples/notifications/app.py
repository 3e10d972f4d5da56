from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import Cookie, Depends, FastAPI, HTTPException
from fastapi.responses import FileResponse, PlainTextResponse, RedirectResponse
from multibeam import Client, sign_token, topic_segment

SECRET = Path("secret.key").read_text()


def back_end_token() -> str:
    return sign_token(SECRET, "back-end", publish=["user.*.msg"], manage=["backend"])


@asynccontextmanager
async def lifespan(app: FastAPI):
    app.state.push = Client("127.0.0.1:7400", token=back_end_token)
    yield
    await app.state.push.close()


app = FastAPI(lifespan=lifespan)


async def notify(user: str, text: str) -> None:
    """Sends a notification to all pages of one user, and returns when Multibeam has stored it."""
    await app.state.push.publish(f"user.{topic_segment(user)}.msg", text)


def current_user(user: Annotated[str | None, Cookie()] = None) -> str:
    """Believes the cookie that /login sets. Replace both with the login of your application."""
    if user is None:
        raise HTTPException(401, "Please log in first.")
    return user


@app.get("/token", response_class=PlainTextResponse)
async def token(user: Annotated[str, Depends(current_user)]) -> str:
    """Returns a token that allows this user to read their own notifications, and nothing else."""
    return sign_token(SECRET, user, topics=["user.${sub}.msg"])


@app.get("/login")
async def login(user: str) -> RedirectResponse:
    response = RedirectResponse("/")
    response.set_cookie("user", user)
    return response


@app.post("/orders/{order}/ship")
async def ship(order: int, customer: str) -> None:
    """Stands for any event in your application that a user should hear of."""
    await notify(customer, f"Order {order} has been shipped.")


@app.get("/")
async def page() -> FileResponse:
    return FileResponse("index.html")
