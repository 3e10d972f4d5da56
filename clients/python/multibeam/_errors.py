"""Exceptions of the SDK. `native/src/errors.rs` passes their arguments by position."""

from collections.abc import Sequence
from typing import Literal


class MultibeamError(Exception):
    """The base class of all errors of the SDK. Invalid arguments raise ValueError or TypeError instead.

    `code` is the name of the protocol's error code or close code, such as "FORBIDDEN", as in the HTTP API. It is
    "CLOSED" if the client or subscription is closed, "USER_CHANGED" if the user of a publish has logged out before it
    had ended, and None if no code applies. `retryable` tells whether the same call may succeed later.
    """

    def __init__(self, text: str, code: str | None = None, retryable: bool = False) -> None:
        super().__init__(text)
        self.code = code
        self.retryable = retryable


class ConnectError(MultibeamError):
    """The client could not connect, lost its connection, could not get a token, or is closed."""


class SubscribeError(MultibeamError):
    """A subscription is invalid, or the node has refused or ended it."""


class HistoryError(MultibeamError):
    """A page of the history could not be read."""


class PublishError(MultibeamError):
    """A publish failed. Check `outcome` before you publish the message again.

    `outcome` is "not_stored" if the message is certainly not stored. It is "unknown" if the message may be stored, so
    that publishing it again could store it twice. After `publish_each`, `failed_indexes` lists the indexes of the keys
    that the node has reported as failed.
    """

    def __init__(
        self,
        text: str,
        code: str | None = None,
        retryable: bool = False,
        outcome: Literal["not_stored", "unknown"] = "unknown",
        failed_indexes: Sequence[int] = (),
    ) -> None:
        super().__init__(text, code, retryable)
        self.outcome = outcome
        self.failed_indexes = failed_indexes


class ApiError(MultibeamError):
    """A request to the HTTP API failed. `status` is the HTTP status, or None if there was no response."""

    _outcome: Literal["not_stored", "unknown"] = "unknown"

    def __init__(
        self, text: str, code: str | None = None, retryable: bool = False, status: int | None = None
    ) -> None:
        super().__init__(text, code, retryable)
        self.status = status
