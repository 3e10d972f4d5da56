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
    """The result of `HttpApi.unsubscribe`.

    The user's tokens that were issued up to `issued_up_to`, a Unix time in seconds, no longer give access to the topic.
    `confirmed` is false if some node has not confirmed the removal in time.
    """

    issued_up_to: int
    confirmed: bool


class HttpApi:
    """A client for the parts of the HTTP API that remove users. `url` is a base URL such as `http://127.0.0.1:7480`.

    `token` needs the right `revoke` in its claim `manage`. `ca_file` is a PEM file with the CA certificates to trust
    for HTTPS. `timeout` is in seconds. All calls raise ApiError if they fail, and are safe to repeat.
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
        self._tls = ssl.create_default_context(cafile=ca_file) if url.startswith("https://") else None
        self._timeout = timeout

    async def unsubscribe(self, sub: str | int, topic: str, *, issued_up_to: float | None = None) -> Removal:
        """Removes the user `sub` from a topic or filter on all nodes. The user needs a new token to subscribe again.

        This affects the tokens that were issued up to `issued_up_to`, a Unix time in seconds. By default, it
        affects all tokens issued so far.
        """
        answer = await self._post("/v1/unsubscribe", {"sub": str(sub), "topic": topic}, issued_up_to)
        return Removal(answer["issued_up_to"], answer["confirmed"])

    async def disconnect(self, sub: str | int, *, issued_up_to: float | None = None) -> int:
        """Revokes the tokens of the user `sub`, and closes the user's connections on all nodes.

        This affects the tokens that were issued up to `issued_up_to`, a Unix time in seconds. By default, it
        affects all tokens issued so far.
        Returns the time that was used.
        """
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
            raise ApiError(f"the request to {request.full_url} failed: {error}", retryable=True) from error

    def _send(self, request: urllib.request.Request) -> Any:
        try:
            with urllib.request.urlopen(request, timeout=self._timeout, context=self._tls) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                # The errors of a proxy are usually not JSON.
                fields = json.load(error) if error.headers.get_content_type() == "application/json" else {}
            text = f"{request.full_url} answered with status {error.code}: {fields.get('error', error.reason)}"
            retryable = error.code in (408, 429) or error.code >= 500
            raise ApiError(text, fields.get("code"), retryable, error.code) from None
