"""Transports, reconnects and the blocking wrapper."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from events import begun, texts
from multibeam import Client, ConnectError, Message, PublishError, Subscribed, blocking, sign_token
from nodes import SECRET, Node, cluster, proxy_to


@pytest.mark.parametrize("transport", ["tcp", "tls", "ws", "wss"])
async def test_nothing_is_lost_or_repeated_over_reconnects(node: Node, transport: str) -> None:
    is_secure, topic = transport in ("tls", "wss"), f"open.reconnect.{transport}"
    async with proxy_to(node.address) as proxy:
        server = f"{transport}://{proxy.address}/push" if "ws" in transport else proxy.address
        async with Client(server, ca_file=node.certificate if is_secure else None) as client:
            subscription = await begun(client.subscribe(topic))
            for part in range(3):
                sent = [f"{part} {number} {'x' * 1000}" for number in range(400)]
                publishing = asyncio.gather(*(client.publish(topic, text) for text in sent))
                received = await texts(subscription, 1)
                proxy.cut()
                assert received + await texts(subscription, len(sent) - 1) == sent
                await publishing
    opening = {"tcp": b"MB", "ws": b"GET /push HTTP/1.1"}.get(transport, b"\x16\x03")
    assert len(proxy.openings) > 1 and all(it.startswith(opening) for it in proxy.openings)


async def test_unknown_certificate_is_refused(node: Node) -> None:
    for client in (Client(node.address, tls=True), Client(f"wss://{node.address}")):
        with pytest.raises(ConnectError, match="certificate"):
            async with client:
                pass
        assert client.status.state == "closed"


@pytest.mark.parametrize("servers", [[], ["localhost"], ["http://a:1"], ["ws://a", "wss://b"]])
async def test_invalid_servers_are_refused(servers: list[str]) -> None:
    with pytest.raises(ValueError):
        Client(servers)


async def test_publish_without_a_node_times_out() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        client = Client(f"127.0.0.1:{unused.getsockname()[1]}")
        with pytest.raises(PublishError) as error:
            await client.publish("a", "x", timeout=0.05)
        assert (error.value.code, error.value.outcome, error.value.retryable) == ("DEADLINE", "not_stored", True)
        async for status in client.status_changes():
            if status.last_error:
                await client.close()
        assert status.state == "closed"


async def test_client_moves_to_another_node_when_its_node_is_killed(tmp_path: Path) -> None:
    with cluster(tmp_path) as pids:
        async with Client(pids) as client:
            subscription = await begun(client.subscribe("alarm.fire"))
            await client.publish("alarm.fire", "before")
            assert (killed := client.status.server)
            os.kill(pids[killed], signal.SIGKILL)
            async for status in client.status_changes():
                if status.state == "connected" and status.server != killed:
                    break
            await client.publish("alarm.fire", "after")
            assert await texts(subscription, 2) == ["before", "after"]


def test_blocking_client_serves_several_threads(node: Node) -> None:
    with blocking.Client(node.address) as client, ThreadPoolExecutor(4) as threads:
        subscription = client.subscribe("open.blocking")
        assert isinstance(subscription.next(), Subscribed)
        with pytest.raises(TimeoutError):
            subscription.next(timeout=0.01)
        list(threads.map(lambda number: client.publish("open.blocking", str(number)), range(40)))
        stored = client.history("open.blocking").messages
        assert sorted(map(Message.json, stored)) == list(range(40))
        assert [next(subscription) for _ in stored] == stored
        rest = threads.submit(list, subscription)
        client.close()
        assert rest.result() == []


def test_blocking_token_function_does_not_stop_the_client(node: Node) -> None:
    is_called, may_return = threading.Event(), threading.Event()

    def token() -> str:
        is_called.set()
        may_return.wait()
        return sign_token(SECRET, "slow", subscription="room.slow")

    with blocking.Client(node.address, token=sign_token(SECRET, "slow")) as client:
        subscription = client.subscribe("room.slow", token=token)
        is_called.wait()
        try:
            assert client.history("open.empty").events == []
        finally:
            may_return.set()
        assert isinstance(subscription.next(), Subscribed)


def test_program_exits_cleanly_without_closing_its_client(node: Node) -> None:
    program = f"import multibeam; c = multibeam.blocking.Client({node.address!r}); s = c.subscribe('open.x'); s.next()"
    ended = subprocess.run([sys.executable, "-I", "-c", program], capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
