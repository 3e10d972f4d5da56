"""Streams: subscriptions and presence lists, which are asynchronous iterators."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from typing import Any, Generic, Self, TypeVar

from . import _native
from ._dispatcher import Dispatcher
from ._errors import SubscribeError
from ._values import Event, Member, PresenceEvent, SubscriptionState, event_of, member_of

T = TypeVar("T")


class Stream(ABC, Generic[T]):
    def __init__(self, dispatcher: Dispatcher, native: _native.Stream) -> None:
        self._dispatcher = dispatcher
        self._native = native
        self._is_reading = False

    @property
    def state(self) -> SubscriptionState:
        """Whether the subscription is being served. The states have the same names in all SDKs:

        - "loading": the subscription has not started yet.
        - "live": the node serves it.
        - "interrupted": new messages may not arrive at the moment. The client has no working connection, waits for a
          new token, or its node cannot reach a partition. The subscription resumes by itself where it stopped.
        - "failed": the node has refused or ended it.
        - "closed": it has ended without an error, for example because its client was closed.
        """
        return self._native.state()

    async def next(self, timeout: float | None = None) -> T:
        """Waits for the next event, and returns it.

        Raises TimeoutError if no event arrives within `timeout` seconds. Raises SubscribeError if the node refuses or
        ends the subscription, and with the code "CLOSED" if it has been closed.
        """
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
        if self._is_reading:
            raise RuntimeError("another task is reading this subscription; subscribe once for each reader")
        self._is_reading = True
        try:
            # Otherwise a subscription that always has an event would keep all other tasks from running.
            await asyncio.sleep(0)
            raw = await self._dispatcher.wait(id(self), self._native.poll)
        finally:
            self._is_reading = False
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
    """A subscription to a topic or filter, whose name is in `topic`. Read its events with `async for` or `next`.

    The events continue across reconnects. The subscription ends when it is closed or garbage-collected. Read every
    subscription that you open: all subscriptions of a client share one receive window, so unread messages in one of
    them eventually stop the others.
    """

    def __init__(self, dispatcher: Dispatcher, native: _native.Stream, topic: str) -> None:
        super().__init__(dispatcher, native)
        self.topic = topic

    @property
    def cursor(self) -> str | None:
        """The cursor after the last event that you have received. Save it, and pass it as `after` to resume there.

        With `manual_acks`, save `acked_cursor` instead. A member of a consumer group has no cursor.
        """
        return self._native.cursors()[0]

    @property
    def acked_cursor(self) -> str | None:
        """The cursor up to which all events are acknowledged. A subscription that resumes there misses nothing."""
        return self._native.cursors()[1]

    async def state_changes(self) -> AsyncIterator[SubscriptionState]:
        """Yields the current state and then each change, until the subscription ends. Brief states may be skipped.

        Read it in another task than the events.
        """
        state = self.state
        yield state
        while state not in ("failed", "closed"):
            state = await self._dispatcher.run(self._native.state_after(state))
            yield state

    def _convert(self, raw: dict[str, Any]) -> Event:
        return event_of(self.topic, raw)


class Presence(Stream[PresenceEvent]):
    """The list of users who are subscribed to a topic. It is updated as you read its events with `async for`."""

    @property
    def members(self) -> list[Member]:
        """The members after the last event that you have received. The list is empty before the event "ready"."""
        return [member_of(raw) for raw in self._native.members()]

    def _convert(self, raw: dict[str, Any]) -> PresenceEvent:
        return PresenceEvent(raw["kind"], raw["member"] and member_of(raw["member"]))
