import asyncio
import json
import logging
import sqlite3
import time
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import FastAPI, Header
from fastapi.responses import PlainTextResponse
from multibeam import HttpApi, MultibeamError, sign_token, topic_segment

SECRET = Path("secret.key").read_text()

# Believes the header `User`. Replace this with the login of your application.
CurrentUser = Annotated[str, Header()]

database = sqlite3.connect("notifications.db", isolation_level=None)
database.execute("CREATE TABLE IF NOT EXISTS notifications (id INTEGER PRIMARY KEY, user, text, due)")
database.execute("CREATE INDEX IF NOT EXISTS unconfirmed ON notifications (due) WHERE due IS NOT NULL")


def back_end_token() -> str:
    return sign_token(SECRET, "back-end", publish=["user.*.msg"], subscribe=["$presence.user.*.msg"])


push = HttpApi("http://127.0.0.1:7480", token=back_end_token, timeout=2)


@asynccontextmanager
async def lifespan(app: FastAPI):
    sender = asyncio.create_task(send_unconfirmed())
    yield
    sender.cancel()


app = FastAPI(lifespan=lifespan)


async def send_through_apns_or_fcm(user: str, id: int, text: str) -> None:
    """Stands for the calls of these services, with the device tokens that you have stored for the user."""
    print(f"APNs or FCM to {user}: {text}")


# region: offline
CONFIRM_SECONDS = 5
RETRY_SECONDS = 30


async def notify(user: str, text: str) -> None:
    # `due` is the time at which the notification goes to APNs or FCM, unless the app has confirmed it.
    row = [user, text, time.time() + CONFIRM_SECONDS]
    id = database.execute("INSERT INTO notifications (user, text, due) VALUES (?, ?, ?)", row).lastrowid
    topic = f"user.{topic_segment(user)}.msg"
    try:
        await push.publish(topic, json.dumps({"id": id, "text": text}))
        if (await push.get("/v1/presence", {"topic": topic}))["count"] == 0:
            database.execute("UPDATE notifications SET due = 0 WHERE id = ? AND due IS NOT NULL", [id])
    except MultibeamError as error:
        logging.warning("Notification %d waits until it is due: %s", id, error)


@app.post("/notifications/{id}/confirm")
async def confirm(id: int, user: CurrentUser) -> None:
    database.execute("UPDATE notifications SET due = NULL WHERE id = ? AND user = ?", [id, user])


async def send_unconfirmed() -> None:
    while True:
        rows = database.execute("SELECT id, user, text FROM notifications WHERE due <= ?", [time.time()]).fetchall()
        for id, user, text in rows:
            try:
                await send_through_apns_or_fcm(user, id, text)
                due = None
            except Exception:
                logging.exception("Notification %d will be sent again", id)
                due = time.time() + RETRY_SECONDS
            database.execute("UPDATE notifications SET due = ? WHERE id = ? AND due IS NOT NULL", [due, id])
        await asyncio.sleep(0.2)


# endregion


# region: token
@app.get("/token", response_class=PlainTextResponse)
async def token(user: CurrentUser) -> str:
    return sign_token(SECRET, user, subscribe=["user.${sub}.msg"])


# endregion


@app.get("/notifications")
async def latest_notifications(user: CurrentUser) -> list[dict]:
    rows = database.execute("SELECT id, text FROM notifications WHERE user = ? ORDER BY id DESC LIMIT 100", [user])
    return [{"id": id, "text": text} for id, text in reversed(rows.fetchall())]


@app.post("/orders/{order}/ship")
async def ship(order: int, customer: str) -> None:
    """Stands for any event in your application that a user should hear of."""
    await notify(customer, f"Order {order} has been shipped.")
