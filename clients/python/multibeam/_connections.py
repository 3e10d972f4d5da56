"""The connections of an `HttpApi`, which stay open between its calls."""

import base64
import http.client
import os
import select
import ssl
import time
import urllib.request
import weakref
from collections import deque
from urllib.parse import unquote, urlsplit

# Further connections are closed after their call.
_IDLE_MAX = 32

# Load balancers commonly close a connection after a minute, and could do so just when it is used again.
_IDLE_SECONDS_MAX = 50

_Idle = deque[tuple[http.client.HTTPConnection, float]]


class Connections:
    """Sends requests to one server, from any thread. It uses the proxy that the environment names."""

    def __init__(self, url: str, tls: ssl.SSLContext | None, timeout: float) -> None:
        self._url = urlsplit(url)
        self._tls = tls
        self._timeout = timeout
        self._idle: _Idle = deque()
        self._pid = os.getpid()
        is_direct = urllib.request.proxy_bypass(self._url.netloc)
        proxy = None if is_direct else urllib.request.getproxies().get(self._url.scheme)
        self._proxy = urlsplit(proxy if "://" in proxy else f"http://{proxy}") if proxy else None
        self._proxy_headers: dict[str, str] = {}
        if self._proxy and self._proxy.username:
            login = unquote(f"{self._proxy.username}:{self._proxy.password or ''}").encode()
            self._proxy_headers["Proxy-Authorization"] = f"Basic {base64.b64encode(login).decode()}"
        weakref.finalize(self, _close_all, self._idle)

    def send(self, path: str, body: bytes | None, headers: dict[str, str]) -> tuple[http.client.HTTPResponse, bytes]:
        """Makes one attempt, with POST if there is a body. Raises OSError or http.client.HTTPException."""
        target = self._url.path + path
        if self._proxy and not self._tls:
            target = f"http://{self._url.netloc}{target}"
            headers = headers | self._proxy_headers
        connection = self._take_idle() or self._open()
        try:
            connection.request("GET" if body is None else "POST", target, body, headers)
            response = connection.getresponse()
            content = response.read()
        except BaseException:
            connection.close()
            raise
        if response.will_close or len(self._idle) >= _IDLE_MAX:
            connection.close()
        else:
            self._idle.append((connection, time.monotonic()))
        return response, content

    def _take_idle(self) -> http.client.HTTPConnection | None:
        if self._pid != os.getpid():
            # The parent process goes on using these.
            _close_all(self._idle)
            self._pid = os.getpid()
        while True:
            try:
                connection, since = self._idle.pop()
            except IndexError:
                return None
            if time.monotonic() - since < _IDLE_SECONDS_MAX and not _has_ended(connection):
                return connection
            connection.close()

    def _open(self) -> http.client.HTTPConnection:
        host = (self._proxy or self._url).netloc.rpartition("@")[2]
        if not self._tls:
            return http.client.HTTPConnection(host, timeout=self._timeout)
        connection = http.client.HTTPSConnection(host, timeout=self._timeout, context=self._tls)
        if self._proxy:
            connection.set_tunnel(self._url.netloc, headers=self._proxy_headers)
        return connection


def _has_ended(connection: http.client.HTTPConnection) -> bool:
    """An idle connection becomes readable only when the server closes it."""
    # `select` fails for high file descriptors, and Windows has no `poll`.
    if not hasattr(select, "poll"):
        return bool(select.select([connection.sock], [], [], 0)[0])
    poll = select.poll()
    poll.register(connection.sock, select.POLLIN)
    return bool(poll.poll(0))


def _close_all(idle: _Idle) -> None:
    for connection, _ in list(idle):
        connection.close()
    idle.clear()
