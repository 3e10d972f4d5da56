"""Exceptions of the SDK. `src/errors.rs` passes their arguments by position."""

from collections.abc import Sequence


class MultibeamError(Exception):
    """Base class. `code` is the name of an error code or close code of the protocol, "CLOSED", or None."""

    def __init__(self, text: str, code: str | None = None, is_retryable: bool = False) -> None:
        super().__init__(text)
        self.code = code
        self.is_retryable = is_retryable


class ConnectError(MultibeamError):
    """The client has no connection or no token, or it is closed."""


class SubscribeError(MultibeamError):
    """A subscription is invalid, or the node has refused or ended it."""


class HistoryError(MultibeamError):
    """A page of the history could not be read."""


class PublishError(MultibeamError):
    """A publish has failed. Unless `is_not_stored` is true, the message may be stored all the same.

    After `publish_each`, `failed_indexes` has the indexes of the keys that the node has reported as failed.
    """

    def __init__(
        self,
        text: str,
        code: str | None = None,
        is_retryable: bool = False,
        is_not_stored: bool = False,
        failed_indexes: Sequence[int] = (),
    ) -> None:
        super().__init__(text, code, is_retryable)
        self.is_not_stored = is_not_stored
        self.failed_indexes = failed_indexes


class ApiError(MultibeamError):
    """A request to the HTTP API has failed. `status` is None if there was no response."""

    def __init__(
        self, text: str, code: str | None = None, is_retryable: bool = False, status: int | None = None
    ) -> None:
        super().__init__(text, code, is_retryable)
        self.status = status
