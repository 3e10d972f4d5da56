"""Client of a Multibeam cluster, for asyncio. `multibeam.blocking` has the same classes for programs with threads."""

from . import blocking
from ._api import HttpApi, Removal
from ._client import Client
from ._errors import ApiError, ConnectError, HistoryError, MultibeamError, PublishError, SubscribeError
from ._streams import Presence, Subscription
from ._tokens import Token, sign_token, topic_segment
from ._values import (
    Event,
    Gap,
    HistoryPage,
    Member,
    Message,
    Part,
    Position,
    PresenceEvent,
    Progress,
    Receipt,
    Start,
    Status,
    Subscribed,
    SubscriptionState,
    Unreachable,
)

__all__ = [
    "ApiError",
    "Client",
    "ConnectError",
    "Event",
    "Gap",
    "HistoryError",
    "HistoryPage",
    "HttpApi",
    "Member",
    "Message",
    "MultibeamError",
    "Part",
    "Position",
    "Presence",
    "PresenceEvent",
    "Progress",
    "PublishError",
    "Receipt",
    "Removal",
    "Start",
    "Status",
    "SubscribeError",
    "Subscribed",
    "Subscription",
    "SubscriptionState",
    "Token",
    "Unreachable",
    "blocking",
    "sign_token",
    "topic_segment",
]
