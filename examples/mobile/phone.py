import asyncio
import json
from contextlib import suppress
from urllib.request import Request, urlopen

from centrifuge import Client, SubscriptionEventHandler


async def ask_back_end(method: str, path: str) -> str:
    request = Request(f"http://127.0.0.1:8000{path}", method=method, headers={"User": "ann"})
    return await asyncio.to_thread(lambda: urlopen(request).read().decode())


# region: phone
class Inbox(SubscriptionEventHandler):
    def __init__(self) -> None:
        self.shown: set[int] = set()

    async def on_subscribed(self, event) -> None:
        if not event.recovered:
            for notification in json.loads(await ask_back_end("GET", "/notifications")):
                await self.show(notification)
        print("up to date")

    async def on_publication(self, event) -> None:
        # An empty message tells that the back end has purged the topic.
        if event.pub.data:
            await self.show(json.loads(event.pub.data))

    async def show(self, notification: dict) -> None:
        if notification["id"] not in self.shown:
            self.shown.add(notification["id"])
            print(notification["text"])
            await ask_back_end("POST", f"/notifications/{notification['id']}/confirm")


async def main() -> None:
    url = "ws://127.0.0.1:7400/connection/websocket"
    client = Client(url, use_protobuf=True, get_token=lambda: ask_back_end("GET", "/token"))
    await client.new_subscription("user.ann.msg", events=Inbox()).subscribe()
    await client.connect()
    await asyncio.Event().wait()


# endregion

with suppress(KeyboardInterrupt):
    asyncio.run(main())
