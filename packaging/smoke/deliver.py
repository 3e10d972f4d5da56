"""Delivers one message through the installed wheel. The argument is the client address of a node."""

import asyncio
import sys

from multibeam import Client, Message, Subscribed


async def deliver(address: str) -> None:
    async with Client(address) as client, client.subscribe("package.wheel") as events:
        async for event in events:
            if isinstance(event, Subscribed):
                await client.publish("package.wheel", "hello")
            if isinstance(event, Message) and event.text() == "hello":
                print("The wheel delivered a message.")
                return
    sys.exit("the subscription ended before the message arrived")


asyncio.run(deliver(sys.argv[1]))
