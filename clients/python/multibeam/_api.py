"""Calls of the HTTP API that the client protocol does not have."""

import asyncio
import http.client
import json
import os
import ssl
import urllib.error
import urllib.request
from dataclasses import dataclass
from typing import Any

from ._errors import ApiError
from ._tokens import Token, fetch_token


@dataclass(frozen=True, slots=True)
class Removal:
    """Tokens with an `iat` up to `issued_up_to` are refused. Unless `confirmed`, a node has not answered in time."""

    issued_up_to: int
    confirmed: bool


class HttpApi:
    """The HTTP API at `url`, such as `http://127.0.0.1:7480`. Calls raise ApiError, and can be repeated safely."""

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
        self._tls = ssl.create_default_context(cafile=ca_file) if url.startswith("https://") else None
        self._timeout = timeout

    async def unsubscribe(self, sub: str | int, topic: str, *, issued_up_to: float | None = None) -> Removal:
        """Removes a user from a topic or filter on all nodes. Its present tokens do not get it back in."""
        answer = await self._post("/v1/unsubscribe", {"sub": str(sub), "topic": topic}, issued_up_to)
        return Removal(answer["issued_up_to"], answer["confirmed"])

    async def disconnect(self, sub: str | int, *, issued_up_to: float | None = None) -> int:
        """Revokes all tokens of a user and closes its connections. Returns the latest `iat` that is revoked."""
        return int((await self._post("/v1/disconnect", {"sub": str(sub)}, issued_up_to))["issued_up_to"])

    async def _post(self, path: str, body: dict[str, str | int], issued_up_to: float | None) -> Any:
        if issued_up_to is not None:
            body["issued_up_to"] = int(issued_up_to)
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(self._url + path, json.dumps(body).encode(), headers)
        if self._token is not None:
            request.add_unredirected_header("Authorization", f"Bearer {await fetch_token(self._token)}")
        try:
            return await asyncio.to_thread(self._send, request)
        except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
            raise ApiError(f"{request.full_url} gave no valid answer: {error}", is_retryable=True) from error

    def _send(self, request: urllib.request.Request) -> Any:
        try:
            with urllib.request.urlopen(request, timeout=self._timeout, context=self._tls) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                # The errors of a proxy are usually not JSON.
                fields = json.load(error) if error.headers.get_content_type() == "application/json" else {}
            text = f"{request.full_url} answered with status {error.code}: {fields.get('error', error.reason)}"
            is_retryable = error.code in (408, 429) or error.code >= 500
            raise ApiError(text, fields.get("name"), is_retryable, error.code) from None
