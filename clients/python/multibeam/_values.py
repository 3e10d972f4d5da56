"""Events and results, and their conversion from the dictionaries of `src/values.rs`."""

import json
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal, NamedTuple

from . import _native
from ._errors import ConnectError

Start = Literal["new", "last", "first", "values"] | datetime


class Position(NamedTuple):
    """The position of a message in its partition. Positions of one partition can be compared."""

    generation: int
    offset: int

    def __str__(self) -> str:
        return f"{self.generation}:{self.offset}"


@dataclass(frozen=True, slots=True)
class Message:
    """A message. `sender` is the verified subject of the publisher's token, and `attempt` grows with each `nack`."""

    topic: str
    body: bytes
    headers: dict[str, str]
    sender: str | None
    time: datetime
    partition: str
    position: Position
    attempt: int
    is_last_value: bool
    _ack: _native.Ack = field(repr=False, compare=False)

    def text(self) -> str:
        return self.body.decode()

    def json(self) -> Any:
        return json.loads(self.body)

    def ack(self) -> None:
        """Marks the message as processed. This has an effect only with manual acknowledgements."""
        self._ack.ack()

    def nack(self) -> None:
        """Lets the subscription deliver the message again. This has an effect only with manual acknowledgements."""
        self._ack.nack()


@dataclass(frozen=True, slots=True)
class Gap:
    """The messages after `after`, up to and including `to`, will not be delivered."""

    partition: str
    after: Position
    to: Position
    reason: str


@dataclass(frozen=True, slots=True)
class Part:
    """A subscription begins after `after` in this partition. Messages up to `head` are replayed."""

    partition: str
    after: Position
    head: Position


@dataclass(frozen=True, slots=True)
class Subscribed:
    """The subscription has begun in these partitions. A member of a group gets this whenever its partitions change."""

    parts: list[Part]


@dataclass(frozen=True, slots=True)
class Unreachable:
    """These partitions deliver nothing until a `Subscribed` names them."""

    partitions: list[str]


@dataclass(frozen=True, slots=True)
class Progress:
    """The subscription has no further message up to this position, and has lost none there."""

    partition: str
    to: Position


Event = Message | Gap | Subscribed | Unreachable | Progress


@dataclass(frozen=True, slots=True)
class Receipt:
    """Where a message is stored, and on how many in-sync replicas."""

    partition: str
    position: Position
    replicas: int


@dataclass(frozen=True, slots=True)
class Page:
    """A page of the history, oldest first. If `more` is true, `cursor` leads to the next page."""

    events: list[Message | Gap]
    cursor: str | None
    more: bool

    @property
    def messages(self) -> list[Message]:
        return [event for event in self.events if isinstance(event, Message)]


@dataclass(frozen=True, slots=True)
class Member:
    """A user with the claims `sub` and `info` of its token, or a client without a token, which has a `client` id."""

    sub: str | None
    client: str | None
    info: Any


@dataclass(frozen=True, slots=True)
class PresenceChange:
    """A change of `Presence.members`. The first one is "ready", has no member, and says that the list is complete."""

    kind: Literal["ready", "joined", "updated", "left"]
    member: Member | None


@dataclass(frozen=True, slots=True)
class Status:
    """The state of the connection. A node that is cut off from its cluster makes it "stale".

    `last_error` tells why the last attempt or connection ended, and is kept after a reconnect.
    """

    state: Literal["connecting", "connected", "stale", "waiting", "closed"]
    server: str | None
    last_error: ConnectError | None


def event_of(raw: dict[str, Any]) -> Event:
    match raw.pop("kind"):
        case "message":
            raw.update(time=datetime.fromtimestamp(raw["time"], UTC), position=Position(*raw["position"]))
            return Message(_ack=raw.pop("ack"), **raw)
        case "gap":
            return Gap(raw["partition"], Position(*raw["after"]), Position(*raw["to"]), raw["reason"])
        case "subscribed":
            return Subscribed([Part(name, Position(*after), Position(*head)) for name, after, head in raw["parts"]])
        case "unreachable":
            return Unreachable(raw["partitions"])
        case "progress":
            return Progress(raw["partition"], Position(*raw["to"]))
    raise AssertionError(f"unknown event {raw}")


def page_of(raw: dict[str, Any]) -> Page:
    events = [event for event in map(event_of, raw["events"]) if isinstance(event, Message | Gap)]
    return Page(events, raw["cursor"], raw["more"])


def receipt_of(raw: dict[str, Any]) -> Receipt:
    return Receipt(raw["partition"], Position(*raw["position"]), raw["replicas"])


def member_of(raw: dict[str, Any]) -> Member:
    return Member(raw["sub"], raw["client"], json.loads(raw["info"]))


def status_of(raw: dict[str, Any]) -> Status:
    return Status(raw["state"], raw["server"], raw["last_error"] and ConnectError(*raw["last_error"]))
