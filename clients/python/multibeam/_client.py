"""The client for asyncio."""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Literal, Self

from . import _native
from ._dispatcher import Dispatcher, check_process
from ._streams import Presence, Subscription
from ._tokens import Token, as_list
from ._values import HistoryPage, Receipt, Start, Status, page_of, receipt_of, status_of


class Client:
    """A client of a Multibeam cluster. It connects in the background, and reconnects until it is closed.

    Use it with `async with`, which waits for the connection and closes the client at the end. It needs the extra
    `multibeam[client]`. After a fork, its methods raise RuntimeError in the child.

    `servers` is one address or several, each as `host:port` or as a URL with `ws://` or `wss://`. `tls` turns on TLS
    with the system's trusted certificates. `ca_file` turns on TLS with the CA certificates in that PEM file.

    `token` is a JSON Web Token, or a function that returns one. With a function, the client renews the token before it
    expires. `token_timeout` is the time limit for one call of that function, in seconds.

    `window_bytes` is how many bytes of messages the node may send before the application has processed them. All
    subscriptions share this window.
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
        self._compiled = _native.Client(as_list(servers), token, tls, ca_pem, window_bytes, token_timeout)
        self._dispatcher = Dispatcher(loop, self._compiled, token_timeout)
        self._members: weakref.WeakSet[Subscription] = weakref.WeakSet()

    @property
    def _inner(self) -> _native.Client:
        check_process(self._dispatcher.pid)
        return self._compiled

    async def publish(
        self,
        topic: str,
        body: bytes | str,
        *,
        headers: Mapping[str, str] | None = None,
        last_value: bool = False,
        ttl: float | None = None,
        idempotency_key: str | None = None,
        timeout: float = 30,
    ) -> Receipt:
        """Publishes a message, and returns when the cluster has stored it. Raises PublishError.

        A `body` of type str is sent as UTF-8. `headers` may have up to 32 entries. With `last_value`, the message is
        also kept as the last value of its topic, and an empty body deletes that value.

        `ttl` is the time to live in seconds, after which the message is no longer delivered. `timeout` is how long to
        wait for the receipt, in seconds, including any reconnects. If the call is cancelled, the message may still be
        stored.

        `idempotency_key` is a text of 1 to 255 bytes that identifies this publish among those of the user. If it is
        repeated with the same key and content, by any client of that user or over HTTP, the message is stored only once.
        Without a token, the user is the client's IP address. By default, a key lasts for at least two minutes.
        The client needs no key for its own retries.
        """
        publishing = self._inner.publish(
            topic, None, _bytes(body), _pairs(headers), last_value, ttl, idempotency_key, timeout
        )
        return receipt_of(topic, (await self._dispatcher.run(publishing))[0])

    async def publish_each(
        self,
        template: str,
        keys: Iterable[str],
        body: bytes | str,
        *,
        headers: Mapping[str, str] | None = None,
        last_value: bool = False,
        ttl: float | None = None,
        idempotency_key: str | None = None,
        timeout: float = 30,
    ) -> list[Receipt]:
        """Publishes the same message to 1 to 64 topics. Each key replaces the `*` in a template such as `user.*.msg`.

        Returns a receipt for each key. Raises PublishError unless the message is stored for all keys. The other
        arguments are those of `publish`.
        """
        names = as_list(keys)
        publishing = self._inner.publish(
            template, names, _bytes(body), _pairs(headers), last_value, ttl, idempotency_key, timeout
        )
        receipts = await self._dispatcher.run(publishing)
        return [receipt_of(template.replace("*", key), raw) for key, raw in zip(names, receipts)]

    def subscribe(
        self,
        topic: str,
        *,
        start: Start = "new",
        after: str | None = None,
        manual_acks: bool = False,
        progress: bool = False,
        no_echo: bool = False,
        presence: bool = True,
        token: Token | None = None,
    ) -> Subscription:
        """Subscribes to a topic, or to a filter such as `alarm.*` or `alarm.>`.

        `start` is "new" for the next message that is published, "last" for the most recent message of each topic,
        "first" for the oldest retained message, "values" for the last value of each topic, or a datetime. `after` is a
        saved cursor to resume from. If it is not None, `start` is ignored.

        By default a message counts as processed when you ask for the next event. With `manual_acks`, you must call
        `ack` or `nack` on each message. With `progress`, the subscription also delivers `Progress` events. `token` is a
        token for this subscription alone, which may grant rights that the token of the connection lacks.

        With `no_echo`, the subscription leaves out the messages that this client publishes from now on, except those
        with an idempotency key. To recognize them, the client gives its messages the header "multibeam-origin".

        With `presence=False`, the subscription does not make the user present in the topic. Use that to count the
        unread messages of a room that the user has not opened.

        Raises SubscribeError if the topic is invalid. If the node refuses the subscription, reading it raises instead.
        """
        stream = self._inner.subscribe(topic, _place(start, after), manual_acks, progress, no_echo, presence, token)
        return Subscription(self._dispatcher, stream, topic)

    def subscribe_group(
        self, topic: str, group: str, *, unordered: bool = False, manual_acks: bool = False, token: Token | None = None
    ) -> Subscription:
        """Joins the consumer group named `group`, whose members share the messages of a topic or filter.

        Each topic goes to one member, in order. With `unordered`, the members also share the messages of a single
        topic, and get them in no particular order.

        The cluster stores the progress of the group. `manual_acks`, `token` and the errors are those of `subscribe`.
        """
        stream = self._inner.subscribe_group(topic, group, unordered, manual_acks, token)
        member = Subscription(self._dispatcher, stream, topic)
        self._members.add(member)
        return member

    def presence(self, topic: str, *, token: Token | None = None) -> Presence:
        """Follows the list of users who are subscribed to a topic, on all nodes.

        The topic must match the nodes' setting `presence`. The client, or `token` if it is given, needs the right to
        subscribe to `$presence.TOPIC`.
        """
        return Presence(self._dispatcher, self._inner.presence(topic, token))

    async def history(
        self,
        topic: str,
        *,
        limit: int = 100,
        before: str | None = None,
        start: Literal["first"] | datetime | None = None,
        after: str | None = None,
        token: Token | None = None,
    ) -> HistoryPage:
        """Reads one page of up to `limit` retained messages of a topic or filter. `limit` is 1 to 1,000.

        By default the page has the newest messages. Pass its cursor as `before` to get older ones. To read forwards,
        pass "first" or a datetime as `start`, and then the cursor of each page as `after`.

        Raises HistoryError. The call has no time limit of its own; use `asyncio.timeout`.
        """
        place = None if start is None and after is None else _place(start or "first", after)
        page = await self._dispatcher.run(self._inner.history(topic, place, before, limit, token))
        return page_of(topic, page)

    async def current_cursor(self, topic: str, *, token: Token | None = None) -> str:
        """Returns the cursor after the newest message of a topic or filter.

        A subscription that begins there gets every message that is published after this call. To give a page a snapshot
        of some data and then its changes, get the cursor first and read the snapshot afterwards.

        Raises HistoryError. The call has no time limit of its own; use `asyncio.timeout`.
        """
        return str(await self._dispatcher.run(self._inner.current_cursor(topic, token)))

    async def refresh_token(self) -> None:
        """Calls the token function now, so that later requests have the new rights. Raises ConnectError if it fails.

        Await it before you publish as a new user. The unfinished publishes of the former user then fail with the code
        "USER_CHANGED".
        """
        await self._dispatcher.run(self._inner.refresh_token())

    async def wait_connected(self) -> None:
        """Waits until the client is connected.

        Raises ConnectError after one attempt for each server has failed. The client keeps trying in the background.
        """
        await self._dispatcher.run(self._inner.wait_connected())

    @property
    def status(self) -> Status:
        """The current state of the connection."""
        return status_of(self._inner.status())

    async def status_changes(self) -> AsyncIterator[Status]:
        """Yields the current status and then each change, until the client is closed. Brief states may be skipped."""
        raw = self._inner.status()
        yield status_of(raw)
        while raw["state"] != "closed":
            raw = await self._dispatcher.run(self._inner.status_after(raw["version"]))
            yield status_of(raw)

    async def close(self) -> None:
        """Closes the connection. Unfinished publishes fail, and subscriptions end after their queued events."""
        await self._dispatcher.run(self._inner.close())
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
