"""The client for asyncio."""

import asyncio
import os
import weakref
from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Literal, Self

from . import _native
from ._dispatcher import Dispatcher
from ._streams import Presence, Subscription
from ._tokens import Token, as_list
from ._values import Page, Receipt, Start, Status, page_of, receipt_of, status_of


class Client:
    """A client of a Multibeam cluster. It connects in the background, and reconnects until it is closed.

    `servers` are addresses of the form `host:port`, or URLs with `ws://` or `wss://`. `window_bytes` limits the
    unacknowledged messages of all subscriptions together, and `token_timeout` one call of a token function, in seconds.
    """

    def __init__(
        self,
        servers: str | Iterable[str],
        *,
        token: Token | None = None,
        tls: bool = False,
        ca_file: str | os.PathLike[str] | None = None,
        window_bytes: int = 256 * 1024,
        token_timeout: float = 10,
    ) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            text = "no event loop is running; create the client in a coroutine, or use multibeam.blocking"
            raise RuntimeError(text) from None
        ca_pem = None if ca_file is None else Path(ca_file).read_bytes()
        self._native = _native.Client(as_list(servers), token, tls, ca_pem, window_bytes, token_timeout)
        self._dispatcher = Dispatcher(loop, self._native, token_timeout)
        self._members: weakref.WeakSet[Subscription] = weakref.WeakSet()

    async def publish(
        self,
        topic: str,
        body: bytes | str,
        *,
        headers: Mapping[str, str] | None = None,
        last_value: bool = False,
        ttl: float | None = None,
        timeout: float = 30,
    ) -> Receipt:
        """Publishes a message, and returns when the cluster has stored it. Raises PublishError.

        A call that is cancelled may still store the message.
        """
        publishing = self._native.publish(topic, None, _bytes(body), _pairs(headers), last_value, ttl, timeout)
        return receipt_of((await self._dispatcher.run(publishing))[0])

    async def publish_each(
        self,
        template: str,
        keys: Iterable[str],
        body: bytes | str,
        *,
        headers: Mapping[str, str] | None = None,
        last_value: bool = False,
        ttl: float | None = None,
        timeout: float = 30,
    ) -> list[Receipt]:
        """Publishes a message to 1 to 64 topics: `template` with each key in place of its `*`."""
        names = as_list(keys)
        publishing = self._native.publish(template, names, _bytes(body), _pairs(headers), last_value, ttl, timeout)
        return [receipt_of(raw) for raw in await self._dispatcher.run(publishing)]

    def subscribe(
        self,
        topic: str,
        *,
        start: Start = "new",
        after: str | None = None,
        manual_acks: bool = False,
        progress: bool = False,
        token: Token | None = None,
    ) -> Subscription:
        """Subscribes to a topic or filter after the cursor `after`, or from `start` if that is None."""
        stream = self._native.subscribe(topic, _place(start, after), manual_acks, progress, token)
        return Subscription(self._dispatcher, stream)

    def subscribe_group(
        self, topic: str, group: str, *, manual_acks: bool = False, token: Token | None = None
    ) -> Subscription:
        """Joins a consumer group, whose members divide the partitions of a topic or filter."""
        member = Subscription(self._dispatcher, self._native.subscribe_group(topic, group, manual_acks, token))
        self._members.add(member)
        return member

    def presence(self, topic: str, *, token: Token | None = None) -> Presence:
        """Follows the users who subscribe to a topic."""
        return Presence(self._dispatcher, self._native.presence(topic, token))

    async def history(
        self,
        topic: str,
        *,
        limit: int = 100,
        before: str | None = None,
        start: Literal["first"] | datetime | None = None,
        after: str | None = None,
        token: Token | None = None,
    ) -> Page:
        """Reads up to `limit` stored messages: forwards with `start` or `after`, and otherwise backwards.

        Raises HistoryError. The call has no time limit of its own; use `asyncio.timeout`.
        """
        place = None if start is None and after is None else _place(start or "first", after)
        return page_of(await self._dispatcher.run(self._native.history(topic, place, before, limit, token)))

    async def refresh_token(self) -> None:
        """Gets a new token now, so that later requests have its rights. Raises ConnectError if the function fails."""
        await self._dispatcher.run(self._native.refresh_token())

    async def wait_connected(self) -> None:
        """Waits for a connection. Raises ConnectError once each server has failed; the client keeps trying."""
        await self._dispatcher.run(self._native.wait_connected())

    @property
    def status(self) -> Status:
        return status_of(self._native.status())

    async def status_changes(self) -> AsyncIterator[Status]:
        """Yields the present status and then later ones, until the client is closed. It may skip brief ones."""
        raw = self._native.status()
        yield status_of(raw)
        while raw["state"] != "closed":
            raw = await self._dispatcher.run(self._native.status_after(raw["version"]))
            yield status_of(raw)

    async def close(self) -> None:
        """Closes the connection. Unfinished publishes fail, and subscriptions end after their queued events."""
        await self._dispatcher.run(self._native.close())
        await self._dispatcher.ended.wait()

    async def __aenter__(self) -> Self:
        try:
            await self.wait_connected()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # `close` would acknowledge the last message of each member, whose processing may have raised the exception.
        if error_type is not None:
            for member in self._members:
                member._close(is_processed=False)
        await self.close()


def _bytes(body: bytes | str) -> bytes:
    return body.encode() if isinstance(body, str) else body


def _pairs(headers: Mapping[str, str] | None) -> list[tuple[str, str]]:
    return list(headers.items()) if headers else []


def _place(start: Start, after: str | None) -> str | float | dict[str, str]:
    if after is not None:
        return {"after": after}
    return start.timestamp() if isinstance(start, datetime) else start
