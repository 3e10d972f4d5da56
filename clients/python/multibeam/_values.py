"""Events and results, and their conversion from the dictionaries of `src/values.rs`."""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, ClassVar, Literal, NamedTuple

from . import _native
from ._errors import ConnectError

Start = Literal["new", "last", "first", "values"] | datetime

SubscriptionState = Literal["loading", "live", "interrupted", "failed", "closed"]


def _time_of(milliseconds: int) -> datetime:
    return datetime.fromtimestamp(milliseconds / 1000, UTC)


def _time_text(time: datetime) -> str:
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class Position(NamedTuple):
    """The position of a message in its partition. `str(position)` is `GENERATION:OFFSET`.

    `generation` increases when the partition starts again without its messages, for example after a restart. `offset`
    counts the messages within one generation. Only positions of the same partition can be compared.
    """

    generation: int
    offset: int

    def __str__(self) -> str:
        return f"{self.generation}:{self.offset}"


@dataclass(frozen=True, slots=True)
class Message:
    """A message that a subscription or `history` has delivered.

    `topic` is the topic that it was published to, and `time` is when the cluster accepted it. `partition`, such as
    "5/3", and `position` say where it is stored.

    `sender` is the subject of the publisher's token, which the server has verified. It is None if the publisher had no
    token, or if the class of the topic hides senders.

    `attempt` is 1 for the first delivery, and increases each time that `nack` causes another one. `last_value` tells
    whether the message set the last value of its topic. If the body is empty, it deleted the last value.
    """

    type: ClassVar[str] = "message"
    topic: str
    body: bytes
    headers: dict[str, str]
    sender: str | None
    time: datetime
    partition: str
    position: Position
    attempt: int
    last_value: bool
    _ack: _native.Ack = field(repr=False, compare=False)

    def text(self) -> str:
        """Returns the body, decoded as UTF-8. Raises UnicodeDecodeError if it is not valid UTF-8."""
        return self.body.decode()

    def json(self) -> Any:
        """Returns the body, parsed as JSON. Raises ValueError if it is not valid JSON."""
        return json.loads(self.body)

    def ack(self) -> None:
        """Marks the message as processed. This has an effect only with `manual_acks`."""
        self._ack.ack()

    def nack(self) -> None:
        """Makes the subscription deliver the message again. This has an effect only with `manual_acks`."""
        self._ack.nack()

    def to_dict(self) -> dict[str, Any]:
        """Returns the message in the JSON form of the HTTP API, ready for `json.dumps`."""
        fields: dict[str, Any] = {"type": self.type, "topic": self.topic, "partition": self.partition}
        fields["position"] = str(self.position)
        fields["time"] = _time_text(self.time)
        optional = {"sender": self.sender, "headers": self.headers, "last_value": self.last_value}
        fields |= {name: value for name, value in optional.items() if value}
        try:
            return fields | {"text": self.text()}
        except UnicodeDecodeError:
            return fields | {"base64": base64.b64encode(self.body).decode()}


@dataclass(frozen=True, slots=True)
class Gap:
    """Reports that the messages after `from_`, up to and including `to`, will not be delivered.

    `topic` is the topic or filter of the subscription. `reason` is one of:

    - "overflow": the messages are no longer retained.
    - "generation": the server lost them, for example in a restart.
    - "uncertain": the topic was evicted, and may have had messages in this range. For a filter, the
      retained messages inside the range still follow.
    - "conflated": a newer message replaced them.
    - "expired": their time to live has ended.
    - "silent": the client found a gap that the node did not report. This is a bug in the server.
    """

    type: ClassVar[str] = "gap"
    topic: str
    partition: str
    from_: Position
    to: Position
    reason: str

    def to_dict(self) -> dict[str, Any]:
        """Returns the gap in the JSON form of the HTTP API, ready for `json.dumps`."""
        start = {"type": self.type, "topic": self.topic, "partition": self.partition}
        return start | {"from": str(self.from_), "to": str(self.to), "reason": self.reason}


@dataclass(frozen=True, slots=True)
class Part:
    """Where a subscription starts in one partition.

    The first message comes after `from_`. Messages up to `head` are replayed, and later ones are live. `replay_count`
    estimates how many are replayed; it is 0 if the node does not know, as for a filter. `gap` tells whether
    some of the requested messages are gone, so that a `Gap` follows. A `Gap` may also come without it.
    """

    partition: str
    from_: Position
    head: Position
    replay_count: int
    gap: bool


@dataclass(frozen=True, slots=True)
class Subscribed:
    """Reports that the subscription to the topic or filter `topic` has started in the partitions in `parts`.

    A member of a consumer group gets this event whenever its lanes change, with one part for each lane.
    """

    type: ClassVar[str] = "subscribed"
    topic: str
    parts: list[Part]

    @property
    def history_since(self) -> datetime | None:
        """The time since which the cluster knows the history. Earlier messages, if there were any, are lost.

        It is `None` for a member of a group that has no lanes.
        """
        return _time_of(max(part.head.generation for part in self.parts)) if self.parts else None

    def to_dict(self) -> dict[str, Any]:
        """Returns the event in the JSON form of the HTTP API, which has no `parts`."""
        since = {} if self.history_since is None else {"history_since": _time_text(self.history_since)}
        return {"type": self.type, "topic": self.topic, **since}


@dataclass(frozen=True, slots=True)
class Unreachable:
    """Reports that the node can't reach some partitions. They deliver nothing until a `Subscribed` lists them."""

    type: ClassVar[str] = "unreachable"
    topic: str
    partitions: list[str]

    def to_dict(self) -> dict[str, Any]:
        """Returns the event in the JSON form of the HTTP API, ready for `json.dumps`."""
        return {"type": self.type, "topic": self.topic, "partitions": self.partitions}


@dataclass(frozen=True, slots=True)
class Progress:
    """Reports that the subscription has delivered everything in a partition up to the position `to`.

    Only a subscription with `progress=True` gets this event.
    """

    type: ClassVar[str] = "progress"
    topic: str
    partition: str
    to: Position

    def to_dict(self) -> dict[str, Any]:
        """Returns the event as a dictionary, ready for `json.dumps`."""
        return {"type": self.type, "topic": self.topic, "partition": self.partition, "to": str(self.to)}


Event = Message | Gap | Subscribed | Unreachable | Progress


@dataclass(frozen=True, slots=True)
class Receipt:
    """Says where a published message was stored. `replicas` is the number of in-sync replicas that have it."""

    topic: str
    partition: str
    position: Position
    replicas: int

    def to_dict(self) -> dict[str, Any]:
        """Returns the receipt in the JSON form of the HTTP API, ready for `json.dumps`."""
        position = str(self.position)
        return {"topic": self.topic, "partition": self.partition, "position": position, "replicas": self.replicas}


@dataclass(frozen=True, slots=True)
class HistoryPage:
    """One page of the retained messages of a topic or filter. In `events`, the oldest message or gap comes first.

    If `more` is true, there may be another page. To get it, pass `cursor` as `before` if this page was read backwards,
    and as `after` otherwise. `history_since` is the time since which the cluster knows the history.
    """

    events: list[Message | Gap]
    cursor: str | None
    more: bool
    history_since: datetime

    @property
    def messages(self) -> list[Message]:
        """The messages of the page, without its gaps."""
        return [event for event in self.events if isinstance(event, Message)]


@dataclass(frozen=True, slots=True)
class Member:
    """A user who is subscribed to a topic. A user with several connections is one member.

    `sub` and `info` are the claims of the user's token. A client without a token has its id in `client` instead.
    """

    sub: str | None
    client: str | None
    info: Any


@dataclass(frozen=True, slots=True)
class PresenceEvent:
    """A change of `Presence.members`. `type` is one of:

    - "ready": the list is complete. This is the first event, and its `member` is None.
    - "joined": a user has subscribed.
    - "updated": the `info` of a user has changed.
    - "left": the last subscription of a user has ended, or the user's node has failed.
    """

    type: Literal["ready", "joined", "updated", "left"]
    member: Member | None


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a client's connection to `server`. `state` is one of:

    - "connecting": an attempt to connect is in progress.
    - "connected": the client is connected.
    - "stale": the client is connected, but its node is cut off from the cluster. Publishes wait and new messages may
      be delayed, but nothing is lost.
    - "waiting": the client pauses before its next attempt to connect.
    - "closed": the client is closed, and will not connect again.

    `last_error` tells why the last attempt failed or the last connection ended. It stays set after a reconnect.
    """

    state: Literal["connecting", "connected", "stale", "waiting", "closed"]
    server: str | None
    last_error: ConnectError | None


def event_of(topic: str, raw: dict[str, Any]) -> Event:
    match raw.pop("kind"):
        case "message":
            raw.update(time=datetime.fromtimestamp(raw["time"], UTC), position=Position(*raw["position"]))
            return Message(_ack=raw.pop("ack"), **raw)
        case "gap":
            return Gap(topic, raw["partition"], Position(*raw["from"]), Position(*raw["to"]), raw["reason"])
        case "subscribed":
            parts = [Part(name, Position(*start), Position(*head), *rest) for name, start, head, *rest in raw["parts"]]
            return Subscribed(topic, parts)
        case "unreachable":
            return Unreachable(topic, raw["partitions"])
        case "progress":
            return Progress(topic, raw["partition"], Position(*raw["to"]))
    raise AssertionError(f"unknown event {raw}")


def page_of(topic: str, raw: dict[str, Any]) -> HistoryPage:
    converted = (event_of(topic, event) for event in raw["events"])
    events = [event for event in converted if isinstance(event, Message | Gap)]
    return HistoryPage(events, raw["cursor"], raw["more"], _time_of(raw["history_since_ms"]))


def receipt_of(topic: str, raw: dict[str, Any]) -> Receipt:
    return Receipt(topic, raw["partition"], Position(*raw["position"]), raw["replicas"])


def member_of(raw: dict[str, Any]) -> Member:
    return Member(raw["sub"], raw["client"], json.loads(raw["info"]))


def status_of(raw: dict[str, Any]) -> Status:
    return Status(raw["state"], raw["server"], raw["last_error"] and ConnectError(*raw["last_error"]))
