"""Back end of the chat. It decides who is in which room, signs tokens, and publishes the messages.

It holds no connections of users: the pages get everything from Multibeam.
"""

import json
import os
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from fastapi import Body, Depends, FastAPI, Header, HTTPException
from fastapi.responses import PlainTextResponse
from fastapi.staticfiles import StaticFiles
from multibeam import Client, HttpApi, sign_token

SECRET = Path(os.environ["CHAT_KEY_FILE"]).read_text()
CA_FILE = os.environ.get("CHAT_CA_FILE")
# Where this process reaches Multibeam, and where the pages do.
PUSH_URL = os.environ.get("CHAT_PUSH_URL", "ws://127.0.0.1:7400")
API_URL = os.environ.get("CHAT_API_URL", "http://127.0.0.1:7481")
PUBLIC_PUSH_URL = os.environ.get("CHAT_PUBLIC_PUSH_URL", PUSH_URL)
PUBLIC_API_URL = os.environ.get("CHAT_PUBLIC_API_URL", API_URL)


@dataclass
class Room:
    name: str
    owner: str
    members: set[str]
    # These users can't join again until the owner adds them.
    removed: set[str] = field(default_factory=set)


# A real application has these in its database.
USERS = {"ann": "Ann Archer", "bob": "Bob Baker", "cleo": "Cleo Carter"}
ROOMS = {
    "general": Room("general", owner="ann", members={"ann", "bob", "cleo"}),
    "design": Room("design", owner="ann", members={"ann"}),
    "lunch": Room("lunch", owner="bob", members={"bob", "cleo"}),
}


def back_end_token() -> str:
    return sign_token(SECRET, "back-end", publish=["chat.*.messages", "user.*.msg"], manage=["backend", "revoke"])


api = HttpApi(API_URL, token=back_end_token, ca_file=CA_FILE)
push: Client


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    global push
    push = Client(PUSH_URL, token=back_end_token, ca_file=CA_FILE)
    yield
    await push.close()


app = FastAPI(lifespan=lifespan)


def current_user(x_user: Annotated[str, Header()]) -> str:
    """Believes the name that the page sends. Replace this with your login."""
    require(x_user in USERS)
    return x_user


def find_room(name: str) -> Room:
    if name not in ROOMS:
        raise HTTPException(404, "There is no such room.")
    return ROOMS[name]


def require(is_allowed: bool) -> None:
    if not is_allowed:
        raise HTTPException(403, "You are not allowed to do that.")


CurrentUser = Annotated[str, Depends(current_user)]
NamedRoom = Annotated[Room, Depends(find_room)]


async def post(room: Room, kind: str, user: str, text: str = "") -> None:
    await push.publish(f"chat.{room.name}.messages", json.dumps({"kind": kind, "user": user, "text": text}))


async def notify(user: str, text: str) -> None:
    await push.publish(f"user.{user}.msg", text)


@app.get("/api/settings")
async def settings() -> dict[str, object]:
    return {"users": USERS, "pushUrl": PUBLIC_PUSH_URL, "sdkUrl": f"{PUBLIC_API_URL}/multibeam.min.js"}


@app.get("/api/token", response_class=PlainTextResponse)
async def connection_token(user: CurrentUser) -> str:
    """The token of a connection allows only the user's own notifications and read cursors. Presence shows its `info`."""
    read = "read.${sub}.*"
    return sign_token(SECRET, user, subscribe=["user.${sub}.msg", read], publish=[read], info={"name": USERS[user]})


@app.get("/api/rooms")
async def rooms(_: CurrentUser) -> list[Room]:
    return list(ROOMS.values())


# region: room-token
@app.get("/api/rooms/{name}/token", response_class=PlainTextResponse)
async def room_token(room: NamedRoom, user: CurrentUser) -> str:
    require(user in room.members)
    prefix = f"chat.{room.name}"
    return sign_token(
        SECRET, user, subscription=f"{prefix}.>", subscribe=[f"$presence.{prefix}.messages"], publish=[f"{prefix}.typing"]
    )
    # endregion


@app.post("/api/rooms/{name}/messages")
async def send(room: NamedRoom, user: CurrentUser, text: Annotated[str, Body(embed=True, max_length=2000)]) -> None:
    require(user in room.members)
    await post(room, "message", user, text)
    for mentioned in room.members.intersection(re.findall(r"@(\w+)", text.lower())):
        await notify(mentioned, f"{USERS[user]} in #{room.name}: {text}")


# region: purge
@app.delete("/api/rooms/{name}/messages")
async def clear(room: NamedRoom, user: CurrentUser) -> None:
    require(user == room.owner)
    await api.purge(f"chat.{room.name}.messages")
    await post(room, "cleared", user)
    # endregion


@app.put("/api/rooms/{name}/members/{member}")
async def add_member(room: NamedRoom, member: str, user: CurrentUser) -> None:
    require(member in USERS and (user == room.owner or (user == member and member not in room.removed)))
    if member in room.members:
        return
    room.members.add(member)
    room.removed.discard(member)
    await post(room, "joined", member)
    if member != user:
        await notify(member, f"{USERS[user]} added you to #{room.name}.")


@app.delete("/api/rooms/{name}/members/{member}")
async def remove_member(room: NamedRoom, member: str, user: CurrentUser) -> None:
    require(user == room.owner and member in USERS and member != user)
    # region: removal
    # First refuse new tokens, and then revoke those that were issued until now.
    room.members.discard(member)
    room.removed.add(member)
    removal = await api.unsubscribe(member, f"chat.{room.name}.>", issued_up_to=int(time.time()))
    if not removal.confirmed:
        raise HTTPException(503, "A node has not confirmed the removal; please try again.")
    # endregion
    await post(room, "removed", member)
    await notify(member, f"{USERS[user]} removed you from #{room.name}.")


app.mount("/", StaticFiles(directory=Path(__file__).with_name("page"), html=True))
