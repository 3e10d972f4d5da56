"""The loads of `multibeam-bench table` for the Python SDK and its controls.

Usage: python3 loads.py LOAD PROTOCOL ADDRESS COUNT BYTES. See src/table/script.rs for how rounds are started.
"""

import asyncio
import http.client
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable

import multibeam
import nats
import redis.asyncio
from multibeam import blocking

OUTSTANDING = 200

Round = Callable[[], Awaitable[None]]
Publish = Callable[[str, bytes], Awaitable[object]]


async def request(protocol: str, address: str, count: int, body: bytes) -> Round:
    api = blocking.HttpApi(f"http://{address}")
    connection = http.client.HTTPConnection(address)

    async def run() -> None:
        for _ in range(count):
            if protocol == "native":
                api.publish("bench.requested", body)
            else:
                connection.request("POST", "/v1/publish/bench.requested", body)
                assert "error" not in json.load(connection.getresponse())

    return run


async def publish(protocol: str, address: str, count: int, body: bytes) -> Round:
    send: Publish = (
        multibeam.Client(address).publish
        if protocol == "native"
        else redis.asyncio.from_url(f"redis://{address}", max_connections=OUTSTANDING).publish
    )

    async def worker() -> None:
        for _ in range(count // OUTSTANDING):
            await send("bench.published", body)

    async def run() -> None:
        await asyncio.gather(*(worker() for _ in range(OUTSTANDING)))

    return run


async def receive(protocol: str, address: str, count: int, body: bytes) -> Round:
    """Another process publishes."""
    bodies: AsyncIterator[bytes]
    if protocol == "native":
        events = multibeam.Client(address).subscribe("bench.received")
        await events.next()
        bodies = (event.body async for event in events if isinstance(event, multibeam.Message))
    else:
        client = await nats.connect(address)
        subscription = await client.subscribe("bench.received")
        await client.flush()
        bodies = (message.data async for message in subscription.messages)

    async def run() -> None:
        for _ in range(count):
            assert len(await anext(bodies)) == len(body)

    return run


async def main(load: str, protocol: str, address: str, count: str, size: str) -> None:
    prepare = {"request": request, "publish": publish, "receive": receive}[load]
    run = await prepare(protocol, address, int(count), b"x" * int(size))
    print(0, flush=True)
    while await asyncio.to_thread(sys.stdin.readline):
        await run()
        print(count, flush=True)


asyncio.run(main(*sys.argv[1:]))
