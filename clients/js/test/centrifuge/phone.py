"""Runs centrifuge-python for the tests. ../support/phones.ts describes the commands and the output."""

import asyncio
import hashlib
import sys
from collections import defaultdict

from centrifuge import Client, ClientEventHandler, ReplyError, SubscriptionEventHandler

CONNECTION = "-"
SHOWN_BYTES_MAX = 64

tokens: dict[str, asyncio.Queue[str]] = defaultdict(asyncio.Queue)


def say(*words: object) -> None:
    print(*words, flush=True)


def shown(body: bytes | None) -> str:
    body = body or b""
    if len(body) <= SHOWN_BYTES_MAX:
        return body.decode()
    return f"{body.split(b' ', 1)[0].decode()} {hashlib.sha256(body).hexdigest()}"


async def get_token(channel: str = CONNECTION) -> str:
    say("token", channel)
    return await tokens[channel].get()


class ClientEvents(ClientEventHandler):
    async def on_disconnected(self, event) -> None:
        # The code 0 follows a call of the application.
        if event.code != 0:
            say("disconnected", event.code)


class ChannelEvents(SubscriptionEventHandler):
    def __init__(self, channel: str) -> None:
        self.channel = channel

    async def on_subscribed(self, event) -> None:
        say("recovered" if event.recovered else "gap" if event.was_recovering else "subscribed", self.channel)

    async def on_publication(self, event) -> None:
        say("message", self.channel, shown(event.pub.data))

    async def on_join(self, event) -> None:
        say("join", self.channel, event.info.user)

    async def on_leave(self, event) -> None:
        say("leave", self.channel, event.info.user)

    async def on_unsubscribed(self, event) -> None:
        say("unsubscribed", self.channel, event.code)


async def execute(client: Client, words: list[str]) -> str:
    match words:
        case ["connect"]:
            await client.connect()
        case ["disconnect"]:
            await client.disconnect()
        case ["subscribe", channel, *options]:
            getter = get_token if "token" in options else None
            events = ChannelEvents(channel)
            await client.new_subscription(channel, events, get_token=getter, join_leave="joins" in options).subscribe()
        case ["publish", channel, text]:
            await client.publish(channel, text.encode())
        case ["history", channel, limit, *options]:
            page = await client.history(channel, limit=int(limit), reverse="reverse" in options)
            return " ".join(shown(publication.data) for publication in page.publications)
        case ["presence", channel]:
            users = sorted(info.user for info in (await client.presence(channel)).clients.values())
            return " ".join([str((await client.presence_stats(channel)).num_users), *users])
        case ["rpc"]:
            await client.rpc("method", b"data")
        case _:
            raise ValueError(f"unknown command {words}")
    return "ok"


async def answer(client: Client, words: list[str]) -> None:
    try:
        say("reply", await execute(client, words))
    except ReplyError as error:
        say("reply error", error.code, error.message)


async def main(url: str, format: str) -> None:
    # A slow machine must not end a request, and a test should not wait for the SDK's long pauses.
    times = {"timeout": 60, "max_reconnect_delay": 0.5}
    client = Client(url, ClientEvents(), get_token=get_token, use_protobuf=format == "protobuf", proxy=None, **times)
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    # A command may need a token, so reading must not wait for its result.
    async with asyncio.TaskGroup() as tasks:
        async for line in commands:
            match line.decode().split():
                case ["token", channel, token]:
                    tokens[channel].put_nowait(token)
                case words:
                    tasks.create_task(answer(client, words))


asyncio.run(main(*sys.argv[1:]))
