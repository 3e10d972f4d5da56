"""What a back end needs: the HTTP API without compiled code, and clients that survive a fork."""

import asyncio
import os
import subprocess
import sys

import pytest
from multibeam import Client, HttpApi, Message, PublishError, blocking, topic_segment
from nodes import Node, proxy_to


@pytest.mark.pure
async def test_publish_with_the_same_key_is_stored_once(node: Node) -> None:
    api = HttpApi(node.api)
    receipts = [await api.publish("open.http.ü", "a", headers={"x": "1:2"}, idempotency_key="k") for _ in range(2)]
    assert receipts[0] == receipts[1]
    (event,) = (await api.get("/v1/history", {"topic": "open.http.ü"}))["events"]
    assert (event["text"], event["headers"], event["position"]) == ("a", {"x": "1:2"}, str(receipts[0].position))


@pytest.mark.pure
def test_publish_errors_tell_what_is_stored(node: Node) -> None:
    api = blocking.HttpApi(node.api)
    receipts = api.publish_each("open.each.*", [1, "b"], b"\xff", ttl=60)
    assert [receipt.topic for receipt in receipts] == ["open.each.1", "open.each.b"]
    with pytest.raises(PublishError) as error:
        api.publish("closed.a", "x")
    assert (error.value.code, error.value.outcome) == ("FORBIDDEN", "not_stored")
    with pytest.raises(PublishError) as error:
        api.publish_each("*.a", ["open", "closed"], "x")
    assert 1 in error.value.failed_indexes and not error.value.retryable


@pytest.mark.pure
def test_topic_segment_escapes_what_a_node_escapes() -> None:
    assert topic_segment("$a.b$ *>~\x7f\u2003é") == "~24a~2Eb$~20~2A~3E~7E~7F~E2~80~83é"


@pytest.mark.pure
def test_only_the_client_needs_compiled_code(node: Node) -> None:
    program = f"""
import sys
sys.modules["multibeam_native"] = None
from multibeam import blocking, sign_token
sign_token("x" * 32, 42)
blocking.HttpApi({node.api!r}).publish("open.pure", "x")
print("published")
blocking.Client({node.address!r})
"""
    result = subprocess.run([sys.executable, "-I", "-c", program], capture_output=True, text=True)
    assert result.stdout == "published\n" and "pip install 'multibeam[client]'" in result.stderr


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_blocking_client_connects_again_after_a_fork(node: Node) -> None:
    with blocking.Client(node.address) as client:
        subscription = client.subscribe("open.fork", start="first")
        if (child := os.fork()) == 0:
            status = 1
            try:
                client.publish("open.fork", "child")
                with pytest.raises(RuntimeError, match="fork"):
                    subscription.next()
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        client.publish("open.fork", "parent")
        assert [message.text() for message in client.history("open.fork").messages] == ["child", "parent"]


async def test_client_and_http_share_idempotency_keys_and_cursors(node: Node) -> None:
    api = HttpApi(node.api)
    async with Client(node.address) as client:
        await client.publish("open.keys", "before")
        cursors = [await api.current_cursor("open.keys"), await client.current_cursor("open.keys")]
        receipt = await client.publish("open.keys", "a", idempotency_key="shared")
        assert await api.publish("open.keys", "a", idempotency_key="shared") == receipt
        for cursor in cursors:
            page = await client.history("open.keys", after=cursor)
            assert [event.body for event in page.events if isinstance(event, Message)] == [b"a"]


async def test_subscription_without_echo_gets_only_the_messages_of_others(node: Node) -> None:
    async with Client(node.address) as client:
        subscription = client.subscribe("open.echo", no_echo=True)
        await subscription.next(60)
        await client.publish("open.echo", "own")
        await HttpApi(node.api).publish("open.echo", "foreign")
        event = await subscription.next(60)
        assert isinstance(event, Message) and event.body == b"foreign"


async def test_second_reader_of_a_subscription_gets_an_error(node: Node) -> None:
    async with Client(node.address) as client:
        subscription = client.subscribe("open.readers")
        first, second = await asyncio.gather(subscription.next(60), subscription.next(1), return_exceptions=True)
        assert not isinstance(first, Exception) and isinstance(second, RuntimeError)


@pytest.mark.pure
async def test_blocking_api_works_in_a_thread_with_an_event_loop(node: Node) -> None:
    assert blocking.HttpApi(node.api).publish("open.notebook", "a").topic == "open.notebook"


@pytest.mark.pure
def test_publish_to_a_closed_port_is_not_stored() -> None:
    with pytest.raises(PublishError) as error:
        blocking.HttpApi("http://127.0.0.1:1").publish("a", "x")
    assert (error.value.outcome, error.value.retryable) == ("not_stored", True)


@pytest.mark.pure
async def test_api_keeps_its_connection_and_replaces_a_closed_one(node: Node) -> None:
    async with proxy_to(node.api.removeprefix("http://")) as proxy:
        api = HttpApi(f"http://{proxy.address}")
        for _ in range(3):
            await api.publish("open.kept", "a")
        assert len(proxy.openings) == 1
        proxy.cut()
        await asyncio.sleep(0.1)
        await api.publish("open.kept", "b")
        assert len(proxy.openings) == 2


@pytest.mark.pure
async def test_api_uses_the_proxy_of_the_environment(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    async with proxy_to(node.api.removeprefix("http://")) as proxy:
        monkeypatch.setenv("http_proxy", f"http://ann:secret@{proxy.address}")
        monkeypatch.setenv("no_proxy", "example.com")
        await HttpApi(node.api).publish("open.proxied", "a")
        assert proxy.openings[0].startswith(f"POST {node.api}/v1/publish/open.proxied ".encode())
        assert b"Proxy-Authorization: Basic YW5uOnNlY3JldA==" in proxy.openings[0]


@pytest.mark.pure
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_api_shares_no_connection_with_a_forked_process(node: Node) -> None:
    api = blocking.HttpApi(node.api)
    api.publish("open.forked.parent", "a")
    is_child = (child := os.fork()) == 0
    topic = "open.forked.child" if is_child else "open.forked.parent"
    status = 1
    try:
        assert all(api.publish(topic, "a").topic == topic for _ in range(50))
        status = 0
    finally:
        if is_child:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
