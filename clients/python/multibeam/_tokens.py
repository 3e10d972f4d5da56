"""Tokens: signs them for a back end, and calls the function that gives a client its token."""

import base64
import hmac
import inspect
import json
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any
from uuid import UUID

Token = str | Callable[[], str | Awaitable[str]]

# A node refuses shorter secrets.
SECRET_BYTES_MIN = 32

# What has a meaning in a topic name, white space, and control characters.
_ESCAPED = re.compile(r"\A\$|[.*>~\s\x00-\x1f\x7f-\x9f]")


def sign_token(
    secret: str | bytes,
    sub: str | int | UUID,
    *,
    lifetime: float = 3600,
    publish: Iterable[str] = (),
    subscribe: Iterable[str] = (),
    topics: Iterable[str] = (),
    manage: Iterable[str] = (),
    subscription: str | None = None,
    info: Any = None,
    limits: Mapping[str, int] | None = None,
    issued_at: float | None = None,
    issuer: str | None = None,
    audience: str | None = None,
    kid: str | None = None,
) -> str:
    """Returns a token for the user `sub`, signed with HS256. Call it in your back end.

    Raises TypeError if `sub` is not a string, an integer or a UUID.

    `secret` is the content of a key file that the nodes use. Raises ValueError if it is too short or is a PEM key.
    `lifetime` is the time until the token expires, in seconds. `issued_at` is a Unix time, by default now.

    `publish` and `subscribe` list the topics and filters that the user may publish and subscribe to. `topics` lists
    those that the client is subscribed to when it connects. `manage` lists management rights: "monitor", "revoke",
    "backend" or "admin". With `subscription`, the token is for one subscription to that topic or filter, instead of
    for a connection.

    `info` is JSON data that other users see in presence lists. `limits` may have the keys "publishes_per_second",
    "bytes" and "connections". `issuer`, `audience` and `kid` set `iss`, `aud` and the id of the key.
    """
    key = (secret.encode() if isinstance(secret, str) else secret).strip()
    if len(key) < SECRET_BYTES_MIN or b"-----BEGIN" in key:
        raise ValueError(f"the secret must be one line of at least {SECRET_BYTES_MIN} characters, and not a PEM key")
    # Otherwise all visitors who are not logged in could become the user "None".
    if sub is None or sub == "":
        raise ValueError(f"the user is {sub!r}; pass a non-empty string or an integer")
    # The text of another object, such as Django's "AnonymousUser", may be the same for many users.
    if isinstance(sub, bool) or not isinstance(sub, (str, int, UUID)):
        raise TypeError(f"the user has the type {type(sub).__name__}; pass its id as a string, an integer or a UUID")
    iat = int(time.time() if issued_at is None else issued_at)
    claims = {"sub": str(sub), "iat": iat, "exp": iat + int(lifetime), "iss": issuer, "aud": audience}
    claims |= {"subscription": subscription, "info": info}
    rights = {"publish": publish, "subscribe": subscribe, "topics": topics, "manage": manage}
    lists = {name: as_list(values) or None for name, values in rights.items()}
    header = _encode_json({"alg": "HS256", "typ": "JWT", "kid": kid})
    signed = header + "." + _encode_json({**claims, **lists, "limits": dict(limits) if limits else None})
    return signed + "." + _encode(hmac.digest(key, signed.encode(), "sha256"))


def topic_segment(text: str | int) -> str:
    """Turns any text, such as an e-mail address, into the segment of a topic name that `${sub}` stands for."""
    return _ESCAPED.sub(lambda found: "".join(f"~{byte:02X}" for byte in found[0].encode()), str(text))


def as_list(values: Iterable[str]) -> list[str]:
    """Takes a string as one value. Its single characters could include the filter `>`, which allows everything."""
    return [values] if isinstance(values, str) else list(values)


def _encode_json(fields: Mapping[str, Any]) -> str:
    present = {name: value for name, value in fields.items() if value is not None}
    return _encode(json.dumps(present, separators=(",", ":"), ensure_ascii=False).encode())


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


async def fetch_token(token: Token) -> str:
    result = token if isinstance(token, str) else token()
    text = await result if inspect.isawaitable(result) else result
    if not isinstance(text, str):
        raise TypeError(f"the token function returned {type(text).__name__} instead of str")
    return text
