"""Dispatcher: reads the mailbox of a native client in the event loop, wakes coroutines and calls token functions."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from typing import Any, TypeVar

from . import _native
from ._errors import ConnectError
from ._tokens import fetch_token

T = TypeVar("T")

log = logging.getLogger("multibeam")


def check_process(pid: int) -> None:
    """A child process has none of the threads of its parent, so a call there would wait for ever."""
    if os.getpid() != pid:
        raise RuntimeError("this object was created before a fork; create another one in this process")


class Dispatcher:
    def __init__(self, loop: asyncio.AbstractEventLoop, client: _native.Client, token_timeout: float) -> None:
        self.pid = os.getpid()
        self._loop = loop
        self._client = client
        self._token_timeout = token_timeout
        self._waiters: dict[int, set[asyncio.Future[None]]] = {}
        self._token_calls: set[asyncio.Task[None]] = set()
        self.ended = asyncio.Event()
        loop.add_reader(client.fileno(), self._handle_mail)

    async def run(self, operation: _native.Operation) -> Any:
        try:
            return await self.wait(id(operation), operation.poll)
        finally:
            operation.cancel()

    async def wait(self, key: int, poll: Callable[[int], T | None]) -> T:
        """Polls until there is a result. Nothing is awaited after the last poll, so a cancellation loses none."""
        check_process(self.pid)
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("the client belongs to another event loop; create one for each loop")
        while (result := poll(key)) is None:
            if self.ended.is_set():
                raise ConnectError("the client is closed", "CLOSED")
            waiter = self._loop.create_future()
            waiters = self._waiters.setdefault(key, set())
            waiters.add(waiter)
            try:
                await waiter
            finally:
                waiters.remove(waiter)
                if not waiters:
                    del self._waiters[key]
        return result

    def _handle_mail(self) -> None:
        mail = self._client.take_mail()
        for request in mail["token_requests"]:
            call = self._loop.create_task(self._answer(request))
            self._token_calls.add(call)
            call.add_done_callback(self._token_calls.discard)
        if mail["is_last"]:
            self._loop.remove_reader(self._client.fileno())
            self.ended.set()
            for call in self._token_calls:
                call.cancel()
        for key in self._waiters if mail["is_last"] else mail["keys"]:
            for waiter in self._waiters.get(key, ()):
                if not waiter.done():
                    waiter.set_result(None)

    async def _answer(self, request: _native.TokenRequest) -> None:
        try:
            async with asyncio.timeout(self._token_timeout):
                request.succeed(await fetch_token(request.function()))
        except Exception as error:
            log.warning("The token function has failed, and will be called again.", exc_info=True)
            request.fail(repr(error))
