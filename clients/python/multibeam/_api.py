"""The HTTP API, in pure Python."""

import asyncio
import base64
import http.client
import json
import math
import os
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urlencode

from ._connections import Connections
from ._errors import ApiError, PublishError
from ._tokens import Token, fetch_token
from ._values import Position, Receipt

# The codes with which a message of a batch may be stored by a later attempt.
_RETRYABLE = ("OFFLINE", "DEADLINE", "DEDUP_EXPIRED", "DISK_STALLED", "DISK_FULL", "DEDUP_FULL", "VALUES_FULL")


@dataclass(frozen=True, slots=True)
class Removal:
    """The result of `HttpApi.unsubscribe`.

    The user's tokens that were issued up to `issued_up_to`, a Unix time in seconds, no longer give access to the topic.
    `confirmed` is false if some node has not confirmed the removal in time.
    """

    issued_up_to: int
    confirmed: bool


class HttpApi:
    """A client of the HTTP API. `url` is a base URL such as `http://127.0.0.1:7480`.

    It needs no compiled code, and may be used after a fork. It keeps its connections open between calls, so create it
    once. `ca_file` is a PEM file with the CA certificates to trust for HTTPS. `timeout` is in seconds. Publishes raise
    PublishError if they fail, and the other calls raise ApiError.
    """

    def __init__(
        self,
        url: str,
        *,
        token: Token | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        timeout: float = 30,
    ) -> None:
        if not url.startswith(("http://", "https://")):
            raise ValueError(f"invalid URL {url!r}; it must begin with http:// or https://")
        self._url = url.rstrip("/")
        self._token = token
        tls = ssl.create_default_context(cafile=ca_file) if url.startswith("https://") else None
        self._connections = Connections(self._url, tls, timeout)

    async def publish(
        self,
        topic: str,
        body: bytes | str,
        *,
        headers: Mapping[str, str] | None = None,
        last_value: bool = False,
        ttl: float | None = None,
        idempotency_key: str | None = None,
    ) -> Receipt:
        """Publishes a message, and returns when the cluster has stored it. The options are those of `Client.publish`.

        The call makes one attempt. If you repeat it with the same `idempotency_key`, the message is stored only once.
        """
        query = [("header", f"{name}:{value}") for name, value in (headers or {}).items()]
        if any(":" in name for name in headers or {}):
            raise ValueError("the name of a header must not contain a colon")
        if last_value:
            query.append(("last_value", "true"))
        if ttl is not None:
            query.append(("ttl_ms", str(math.ceil(ttl * 1000))))
        path = f"/v1/publish/{quote(topic, safe='')}" + (f"?{urlencode(query)}" if query else "")
        return _receipt_of(await self._publish(path, _bytes(body), idempotency_key))

    async def publish_each(
        self,
        template: str,
        keys: Iterable[str | int],
        body: bytes | str,
        *,
        headers: Mapping[str, str] | None = None,
        last_value: bool = False,
        ttl: float | None = None,
        idempotency_key: str | None = None,
    ) -> list[Receipt]:
        """Publishes the same message to 1 to 64 topics. Each key replaces the `*` in a template such as `user.*.msg`."""
        message = {
            "topic": template,
            "keys": [keys] if isinstance(keys, str) else [str(key) for key in keys],
            "base64": base64.b64encode(_bytes(body)).decode(),
            "headers": dict(headers or {}),
            "last_value": last_value,
            "ttl_ms": None if ttl is None else math.ceil(ttl * 1000),
        }
        answer = await self._publish("/v1/publish", json.dumps({"messages": [message]}).encode(), idempotency_key)
        results = answer["results"]
        failed = [index for index, result in enumerate(results) if "error" in result]
        if not failed:
            return [_receipt_of(result) for result in results]
        first = results[failed[0]]
        text = f"the publish has failed for {len(failed)} of {len(results)} keys: {first['error']}"
        retryable = all(results[index].get("code") in _RETRYABLE for index in failed)
        is_not_stored = all(result.get("outcome") == "not_stored" for result in results)
        raise PublishError(text, first.get("code"), retryable, "not_stored" if is_not_stored else "unknown", failed)

    async def current_cursor(self, topic: str) -> str:
        """Returns the cursor after the newest message of a topic or filter.

        A subscription that begins there gets every message that is published after this call. To give a page a snapshot
        of some data and then its changes, get the cursor first and read the snapshot afterwards.
        The token needs the right to subscribe to the topic.
        """
        return str((await self.get("/v1/cursor", {"topic": topic}))["cursor"])

    async def get(self, path: str, query: Mapping[str, str | int] | None = None) -> Any:
        """Sends any GET request, such as `get("/v1/history", {"topic": "a", "last": 50})`, and returns its JSON."""
        return await self._request(f"{path}?{urlencode(query or {})}", None)

    async def post(self, path: str, fields: Mapping[str, Any]) -> Any:
        """Sends any POST request, such as `post("/v1/publish", {"messages": messages})`, and returns its JSON."""
        return await self._request(path, json.dumps(dict(fields)).encode())

    async def purge(self, topic: str) -> Receipt:
        """Removes the retained messages and the last value of a topic, and returns the receipt of the purge's marker.

        The token needs the right `admin` in its claim `manage`, or `backend` and the right to publish to the topic.
        """
        return _receipt_of(await self.post("/v1/purge", {"topic": topic}))

    async def unsubscribe(self, sub: str | int, topic: str, *, issued_up_to: float | None = None) -> Removal:
        """Removes the user `sub` from a topic or filter on all nodes. The user needs a new token to subscribe again.

        This affects the tokens that were issued up to `issued_up_to`, a Unix time in seconds. By default, it
        affects all tokens issued so far. The token needs the right `revoke` in its claim `manage`.
        """
        answer = await self._revoke("/v1/unsubscribe", {"sub": str(sub), "topic": topic}, issued_up_to)
        return Removal(answer["issued_up_to"], answer["confirmed"])

    async def disconnect(self, sub: str | int, *, issued_up_to: float | None = None) -> int:
        """Revokes the tokens of the user `sub`, and closes the user's connections on all nodes.

        This affects the tokens that were issued up to `issued_up_to`, a Unix time in seconds. By default, it
        affects all tokens issued so far.
        Returns the time that was used.
        """
        return int((await self._revoke("/v1/disconnect", {"sub": str(sub)}, issued_up_to))["issued_up_to"])

    async def _revoke(self, path: str, fields: dict[str, str | int], issued_up_to: float | None) -> Any:
        if issued_up_to is not None:
            fields["issued_up_to"] = int(issued_up_to)
        return await self.post(path, fields)

    async def _publish(self, path: str, body: bytes, idempotency_key: str | None) -> Any:
        try:
            return await self._request(path, body, idempotency_key)
        except ApiError as error:
            raise PublishError(str(error), error.code, error.retryable, error._outcome) from error

    async def _request(self, path: str, body: bytes | None, idempotency_key: str | None = None) -> Any:
        headers = {"Content-Type": "application/json"}
        if idempotency_key is not None:
            # Header values are sent as Latin-1, so this sends the UTF-8 bytes of the key.
            headers["Idempotency-Key"] = idempotency_key.encode().decode("latin-1")
        if self._token is not None:
            headers["Authorization"] = f"Bearer {await fetch_token(self._token)}"
        try:
            response, content = await self._send(path, body, headers)
            if 200 <= response.status < 300:
                return json.loads(content)
            # The errors of a proxy are usually not JSON.
            fields = json.loads(content) if response.headers.get_content_type() == "application/json" else {}
        except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
            failure = ApiError(f"the request to {self._url}{path} failed: {error}", retryable=True)
            # With an idempotency key, an earlier attempt may have stored the message.
            if isinstance(error, ConnectionRefusedError) and idempotency_key is None:
                failure._outcome = "not_stored"
            raise failure from error
        status = response.status
        text = f"{self._url}{path} answered with status {status}: {fields.get('error', response.reason)}"
        refusal = ApiError(text, fields.get("code"), status in (408, 429) or status >= 500, status)
        refusal._outcome = fields.get("outcome", "unknown")
        raise refusal

    async def _send(
        self, path: str, body: bytes | None, headers: dict[str, str]
    ) -> tuple[http.client.HTTPResponse, bytes]:
        return await asyncio.to_thread(self._connections.send, path, body, headers)


def _bytes(body: bytes | str) -> bytes:
    return body.encode() if isinstance(body, str) else body


def _receipt_of(fields: Mapping[str, Any]) -> Receipt:
    generation, offset = map(int, fields["position"].split(":"))
    return Receipt(fields["topic"], fields["partition"], Position(generation, offset), fields["replicas"])
