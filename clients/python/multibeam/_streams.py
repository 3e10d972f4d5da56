"""Streams: subscriptions and presence lists, which are asynchronous iterators."""

import asyncio
from abc import ABC, abstractmethod
from typing import Any, Generic, Self, TypeVar

from . import _native
from ._dispatcher import Dispatcher
from ._errors import SubscribeError
from ._values import Event, Member, PresenceChange, event_of, member_of

T = TypeVar("T")


class Stream(ABC, Generic[T]):
    def __init__(self, dispatcher: Dispatcher, native: _native.Stream) -> None:
        self._dispatcher = dispatcher
        self._native = native

    async def next(self, timeout: float | None = None) -> T:
        """Returns the next event. Raises TimeoutError, or SubscribeError, with the code "CLOSED" after the end."""
        try:
            async with asyncio.timeout(timeout):
                return await anext(self)
        except StopAsyncIteration:
            raise SubscribeError("the subscription has ended", "CLOSED") from None

    def close(self) -> None:
        """Unsubscribes. The last event counts as processed, unless it needs a manual acknowledgement."""
        self._close(is_processed=True)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        # Otherwise a subscription that always has an event would keep all other tasks from running.
        await asyncio.sleep(0)
        raw = await self._dispatcher.wait(id(self), self._native.poll)
        if raw["kind"] == "end":
            raise StopAsyncIteration
        return self._convert(raw)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._close(is_processed=error_type is None)

    def _close(self, is_processed: bool) -> None:
        self._native.close(id(self), is_processed)

    @abstractmethod
    def _convert(self, raw: dict[str, Any]) -> T: ...


class Subscription(Stream[Event]):
    """The events of a topic or filter. It unsubscribes when it is closed or garbage-collected."""

    @property
    def cursor(self) -> str | None:
        """The cursor after the last returned event, for the argument `after`. A member of a group has none."""
        return self._native.cursors()[0]

    @property
    def acked_cursor(self) -> str | None:
        """The cursor up to which all events are acknowledged."""
        return self._native.cursors()[1]

    def _convert(self, raw: dict[str, Any]) -> Event:
        return event_of(raw)


class Presence(Stream[PresenceChange]):
    """The users who subscribe to a topic. The list changes only while you read the changes."""

    @property
    def members(self) -> list[Member]:
        """The members as of the last returned change, each once."""
        return [member_of(raw) for raw in self._native.members()]

    def _convert(self, raw: dict[str, Any]) -> PresenceChange:
        return PresenceChange(raw["kind"], raw["member"] and member_of(raw["member"]))
