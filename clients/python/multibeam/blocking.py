"""Blocking versions of the classes for asyncio, with the same methods and arguments. Any thread may use them."""

import asyncio
import http.client
import inspect
import os
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from datetime import datetime
from typing import Any, Concatenate, Generic, Literal, ParamSpec, Self, TypeVar, cast

from . import _api, _streams
from ._client import Client as AsyncClient
from ._dispatcher import check_process
from ._values import Event, HistoryPage, Member, PresenceEvent, Start, Status, SubscriptionState

__all__ = ["Client", "HttpApi", "Presence", "Subscription", "Token"]

P = ParamSpec("P")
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


def _copy_description(method: Callable[..., object], wrapper: Any) -> None:
    """Works like `functools.wraps`, but sets no `__wrapped__`, through which `unittest.mock` would find a coroutine."""
    for name in ("__name__", "__qualname__", "__doc__"):
        setattr(wrapper, name, getattr(method, name))
    wrapper.__signature__ = inspect.signature(method, eval_str=True)
    wrapper.__annotations__ = inspect.get_annotations(method, eval_str=True)


def _in_loop(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate["Client", P], T]:
    """Returns the blocking version of a method of `multibeam.Client`."""

    def run(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> T:
        thread, client = self._connection()
        return thread.run(method(client, *args, **kwargs))

    _copy_description(method, run)
    return run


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

    publish = _in_loop(AsyncClient.publish)
    publish_each = _in_loop(AsyncClient.publish_each)
    refresh_token = _in_loop(AsyncClient.refresh_token)
    wait_connected = _in_loop(AsyncClient.wait_connected)
    close = _in_loop(AsyncClient.close)

    # The methods with a `token` are written out, because its type differs: a function must not be asynchronous here.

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

    @property
    def status(self) -> Status:
        return self._client.status

    def status_changes(self) -> Iterator[Status]:
        changes = self._client.status_changes()

        async def next_change() -> Status | None:
            return await anext(changes, None)

        while status := self._thread.run(next_change()):
            yield status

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


def _direct(
    method: Callable[Concatenate[_api.HttpApi, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate["HttpApi", P], T]:
    """Returns the blocking version of a method of `multibeam.HttpApi`."""

    def run(self: "HttpApi", /, *args: P.args, **kwargs: P.kwargs) -> T:
        call = method(self._api, *args, **kwargs)
        try:
            call.send(None)
        except StopIteration as end:
            return cast(T, end.value)
        call.close()
        raise TypeError("the token function of a blocking HttpApi must not be asynchronous")

    _copy_description(method, run)
    return run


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

    publish = _direct(_api.HttpApi.publish)
    publish_each = _direct(_api.HttpApi.publish_each)
    current_cursor = _direct(_api.HttpApi.current_cursor)
    get = _direct(_api.HttpApi.get)
    post = _direct(_api.HttpApi.post)
    purge = _direct(_api.HttpApi.purge)
    unsubscribe = _direct(_api.HttpApi.unsubscribe)
    disconnect = _direct(_api.HttpApi.disconnect)
