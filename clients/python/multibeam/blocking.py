"""Blocking versions of the classes for asyncio, with the same methods and arguments. Any thread may use them."""

import asyncio
import http.client
import os
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from concurrent.futures import Future
from datetime import datetime
from typing import Any, Generic, Literal, Self, TypeVar, cast

from . import _api, _streams
from ._api import Removal
from ._client import Client as AsyncClient
from ._dispatcher import check_process
from ._values import Event, Member, HistoryPage, PresenceEvent, Receipt, Start, Status, SubscriptionState

__all__ = ["Client", "HttpApi", "Presence", "Subscription", "Token"]

T = TypeVar("T")

Token = str | Callable[[], str]


class _LoopThread:
    """An event loop in a thread of its own, which ends when this object is garbage-collected.

    The loop outlives `Client.close`, so that later calls have the same results as with asyncio.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self._loop = loop = asyncio.new_event_loop()

        def run() -> None:
            loop.run_forever()
            loop.close()

        threading.Thread(target=run, name="multibeam-loop", daemon=True).start()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            check_process(self.pid)
        except RuntimeError:
            coroutine.close()
            raise
        future: Future[T] = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            return future.result()
        finally:
            # After a KeyboardInterrupt the coroutine is still running.
            future.cancel()

    def __del__(self) -> None:
        if os.getpid() == self.pid:
            self._loop.call_soon_threadsafe(self._loop.stop)


def _in_thread(token: Token | None) -> str | Callable[[], Coroutine[Any, Any, str]] | None:
    """Keeps a token function that blocks out of the event loop."""
    return (lambda: asyncio.to_thread(token)) if callable(token) else token


class _Stream(Generic[T]):
    def __init__(self, thread: _LoopThread, stream: _streams.Stream[T]) -> None:
        self._thread = thread
        self._stream = stream

    @property
    def state(self) -> SubscriptionState:
        return self._stream.state

    def next(self, timeout: float | None = None) -> T:
        return self._thread.run(self._stream.next(timeout))

    def close(self) -> None:
        self._stream.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return self._thread.run(self._stream.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._stream._close(is_processed=error_type is None)


class Subscription(_Stream[Event]):
    """The blocking version of `multibeam.Subscription`. Read its events with `for` or `next`."""

    _stream: _streams.Subscription

    @property
    def topic(self) -> str:
        return self._stream.topic

    @property
    def cursor(self) -> str | None:
        return self._stream.cursor

    @property
    def acked_cursor(self) -> str | None:
        return self._stream.acked_cursor

    def state_changes(self) -> Iterator[SubscriptionState]:
        changes = self._stream.state_changes()

        async def next_change() -> SubscriptionState | None:
            return await anext(changes, None)

        while state := self._thread.run(next_change()):
            yield state


class Presence(_Stream[PresenceEvent]):
    """The blocking version of `multibeam.Presence`. Read its events with `for` or `next`."""

    _stream: _streams.Presence

    @property
    def members(self) -> list[Member]:
        return self._stream.members


class Client:
    """The blocking version of `multibeam.Client`. Use it with `with`, which waits for the connection.

    After a fork, the child gets a connection of its own when it first uses the client. It can't use the subscriptions of
    its parent.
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
        async def create() -> AsyncClient:
            return AsyncClient(
                servers,
                token=_in_thread(token),
                tls=tls,
                ca_file=ca_file,
                window_bytes=window_bytes,
                token_timeout=token_timeout,
            )

        self._create = create
        # Those of parent processes are kept, because their locks may have been held during the fork.
        self._connections: dict[int, tuple[_LoopThread, AsyncClient]] = {}
        self._locks: dict[int, threading.Lock] = {}
        self._connection()

    def _connection(self) -> tuple[_LoopThread, AsyncClient]:
        pid = os.getpid()
        with self._locks.setdefault(pid, threading.Lock()):
            if pid not in self._connections:
                thread = _LoopThread()
                self._connections[pid] = thread, thread.run(self._create())
            return self._connections[pid]

    @property
    def _thread(self) -> _LoopThread:
        return self._connection()[0]

    @property
    def _client(self) -> AsyncClient:
        return self._connection()[1]

    def publish(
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
        publishing = self._client.publish(
            topic,
            body,
            headers=headers,
            last_value=last_value,
            ttl=ttl,
            idempotency_key=idempotency_key,
            timeout=timeout,
        )
        return self._thread.run(publishing)

    def publish_each(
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
        publishing = self._client.publish_each(
            template,
            keys,
            body,
            headers=headers,
            last_value=last_value,
            ttl=ttl,
            idempotency_key=idempotency_key,
            timeout=timeout,
        )
        return self._thread.run(publishing)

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
        subscription = self._client.subscribe(
            topic,
            start=start,
            after=after,
            manual_acks=manual_acks,
            progress=progress,
            no_echo=no_echo,
            presence=presence,
            token=_in_thread(token),
        )
        return Subscription(self._thread, subscription)

    def subscribe_group(
        self, topic: str, group: str, *, unordered: bool = False, manual_acks: bool = False, token: Token | None = None
    ) -> Subscription:
        # The set of members that the client keeps may be used only by the event loop.
        async def join() -> _streams.Subscription:
            return self._client.subscribe_group(
                topic, group, unordered=unordered, manual_acks=manual_acks, token=_in_thread(token)
            )

        return Subscription(self._thread, self._thread.run(join()))

    def presence(self, topic: str, *, token: Token | None = None) -> Presence:
        return Presence(self._thread, self._client.presence(topic, token=_in_thread(token)))

    def history(
        self,
        topic: str,
        *,
        limit: int = 100,
        before: str | None = None,
        start: Literal["first"] | datetime | None = None,
        after: str | None = None,
        token: Token | None = None,
        timeout: float | None = 30,
    ) -> HistoryPage:
        """Reads one page like `multibeam.Client.history`. Raises TimeoutError after `timeout` seconds."""
        page = self._client.history(
            topic, limit=limit, before=before, start=start, after=after, token=_in_thread(token)
        )
        return self._thread.run(asyncio.wait_for(page, timeout))

    def current_cursor(self, topic: str, *, token: Token | None = None, timeout: float | None = 30) -> str:
        """Works like `multibeam.Client.current_cursor`. Raises TimeoutError after `timeout` seconds."""
        return self._thread.run(asyncio.wait_for(self._client.current_cursor(topic, token=_in_thread(token)), timeout))

    def refresh_token(self) -> None:
        self._thread.run(self._client.refresh_token())

    def wait_connected(self) -> None:
        self._thread.run(self._client.wait_connected())

    @property
    def status(self) -> Status:
        return self._client.status

    def status_changes(self) -> Iterator[Status]:
        changes = self._client.status_changes()

        async def next_change() -> Status | None:
            return await anext(changes, None)

        while status := self._thread.run(next_change()):
            yield status

    def close(self) -> None:
        self._thread.run(self._client.close())

    def __enter__(self) -> Self:
        self._thread.run(self._client.__aenter__())
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._thread.run(self._client.__aexit__(error_type))


class _DirectApi(_api.HttpApi):
    """Sends in the thread of the caller, so that its coroutines never suspend and need no event loop."""

    async def _send(
        self, path: str, body: bytes | None, headers: dict[str, str]
    ) -> tuple[http.client.HTTPResponse, bytes]:
        return self._connections.send(path, body, headers)


def _run(call: Coroutine[Any, Any, T]) -> T:
    """Runs a call of `_DirectApi`."""
    try:
        call.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    call.close()
    raise TypeError("the token function of a blocking HttpApi must not be asynchronous")


class HttpApi:
    """The blocking version of `multibeam.HttpApi`."""

    def __init__(
        self,
        url: str,
        *,
        token: Token | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        timeout: float = 30,
    ) -> None:
        self._api = _DirectApi(url, token=token, ca_file=ca_file, timeout=timeout)

    def publish(
        self,
        topic: str,
        body: bytes | str,
        *,
        headers: Mapping[str, str] | None = None,
        last_value: bool = False,
        ttl: float | None = None,
        idempotency_key: str | None = None,
    ) -> Receipt:
        publishing = self._api.publish(
            topic, body, headers=headers, last_value=last_value, ttl=ttl, idempotency_key=idempotency_key
        )
        return _run(publishing)

    def publish_each(
        self,
        template: str,
        keys: Iterable[str | int],
        body: bytes | str,
        *,
        headers: Mapping[str, str] | None = None,
        last_value: bool = False,
        ttl: float | None = None,
        idempotency_key: str | None = None,
    ) -> list[Receipt]:
        publishing = self._api.publish_each(
            template, keys, body, headers=headers, last_value=last_value, ttl=ttl, idempotency_key=idempotency_key
        )
        return _run(publishing)

    def current_cursor(self, topic: str) -> str:
        return _run(self._api.current_cursor(topic))

    def get(self, path: str, query: Mapping[str, str | int] | None = None) -> Any:
        return _run(self._api.get(path, query))

    def post(self, path: str, fields: Mapping[str, Any]) -> Any:
        return _run(self._api.post(path, fields))

    def purge(self, topic: str) -> Receipt:
        return _run(self._api.purge(topic))

    def unsubscribe(self, sub: str | int, topic: str, *, issued_up_to: float | None = None) -> Removal:
        return _run(self._api.unsubscribe(sub, topic, issued_up_to=issued_up_to))

    def disconnect(self, sub: str | int, *, issued_up_to: float | None = None) -> int:
        return _run(self._api.disconnect(sub, issued_up_to=issued_up_to))
