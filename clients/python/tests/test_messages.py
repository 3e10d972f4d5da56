"""Publishing, subscribing, history and groups."""

import asyncio
import json
from datetime import UTC
from typing import Any
from urllib.request import urlopen

import pytest
from events import begun, message, texts
from multibeam import Client, Gap, HistoryError, Message, Progress, PublishError, Subscribed, SubscribeError
from nodes import Node


async def test_message_arrives_with_its_fields(client: Client) -> None:
    subscription = await begun(client.subscribe("open.fields.*"))
    receipt = await client.publish("open.fields.a", '{"é": 1}', headers={"type": "json"})
    got = await message(subscription)
    assert (got.topic, got.json(), got.headers, got.sender) == ("open.fields.a", {"é": 1}, {"type": "json"}, None)
    assert (got.partition, got.position, got.time.tzinfo) == (receipt.partition, receipt.position, UTC)
    assert len(await client.publish_each("open.fields.*", ["b", "c"], b"\xff\0")) == 2
    copies = [await message(subscription) for _ in range(2)]
    assert {copy.topic: copy.body for copy in copies} == {"open.fields.b": b"\xff\0", "open.fields.c": b"\xff\0"}


async def test_refusals_raise_errors_with_codes(client: Client) -> None:
    for topic, code in [("private", "FORBIDDEN"), ("a..b", "TOPIC_INVALID")]:
        with pytest.raises(PublishError) as publish:
            await client.publish(topic, "x")
        assert (publish.value.code, publish.value.outcome, publish.value.retryable) == (code, "not_stored", False)
        with pytest.raises(SubscribeError) as subscribe:
            await client.subscribe(topic).next()
        with pytest.raises(HistoryError) as history:
            await client.history(topic)
        assert subscribe.value.code == history.value.code == code
    with pytest.raises(ValueError):
        client.subscribe("open.x", after="no cursor")


async def test_saved_cursor_resumes_in_another_client(client: Client, node: Node) -> None:
    for text in "abc":
        await client.publish("open.cursor.x", text)
    async with client.subscribe("open.cursor.*", start="first") as subscription:
        assert await texts(subscription, 2) == ["a", "b"]
    async with Client(node.address) as other:
        assert await texts(other.subscribe("open.cursor.*", start="first", after=subscription.cursor), 1) == ["c"]


async def test_evicted_messages_are_reported_as_a_gap(client: Client) -> None:
    positions = [(await client.publish("open.short.x", text)).position for text in "abcde"]
    subscription = await begun(client.subscribe("open.short.x", after=str(positions[0])))
    gap = await subscription.next()
    assert isinstance(gap, Gap) and (gap.from_, gap.to, gap.reason) == (positions[0], positions[2], "overflow")
    assert await texts(subscription, 2) == ["d", "e"]


async def test_messages_gaps_and_receipts_have_the_json_of_the_http_api(client: Client, node: Node) -> None:
    def api(path: str, body: bytes | None = None) -> Any:
        with urlopen(f"{node.api}/v1/{path}", body) as response:
            return json.load(response)

    topic = "open.short.json"
    receipt = await client.publish(topic, "")
    generation, offset = receipt.position
    assert api(f"publish/{topic}", b"evicted") == receipt.to_dict() | {"position": f"{generation}:{offset + 1}"}
    await client.publish(topic, "é\n", headers={"trace": "7"}, last_value=True)
    await client.publish(topic, b"\xff\0")

    page = api(f"history?topic={topic}&after={receipt.position}")
    expected = page["events"]
    assert [event["type"] for event in expected] == ["gap", "message", "message"]
    subscription = client.subscribe(topic, after=str(receipt.position))
    received = [(await subscription.next()).to_dict() for _ in range(4)]
    assert received == [{"type": "subscribed", "topic": topic, "history_since": page["history_since"]}, *expected]


async def test_last_values_are_replayed_until_the_head(client: Client) -> None:
    await client.publish("open.lamp", "off", last_value=True)
    await client.publish("open.lamp", "on", last_value=True)
    head = (await client.publish("open.lamp", "no value")).position
    subscription = await begun(client.subscribe("open.lamp", start="values", progress=True))
    value, progress = await message(subscription), await subscription.next()
    assert (value.text(), value.last_value) == ("on", True)
    assert isinstance(progress, Progress) and progress.to >= head


async def test_cancelled_reads_lose_no_message(client: Client) -> None:
    subscription = await begun(client.subscribe("open.cancel"))
    with pytest.raises(TimeoutError):
        await subscription.next(timeout=0.01)
    sent, received = [str(number) for number in range(300)], list[str]()
    publishing = asyncio.gather(*(client.publish("open.cancel", text) for text in sent))
    rounds = 0
    while sent[-1] not in received:
        reading, rounds = asyncio.create_task(message(subscription)), rounds + 1
        for _ in range(rounds % 5):
            await asyncio.sleep(0)
        reading.cancel()
        await asyncio.wait([reading])
        received += [] if reading.cancelled() else [reading.result().text()]
    await publishing
    assert received == sent


async def test_history_is_read_in_both_directions(client: Client) -> None:
    for text in "abcde":
        await client.publish("open.history", text)
    newest = await client.history("open.history", limit=3)
    older = await client.history("open.history", limit=3, before=newest.cursor)
    oldest = await client.history("open.history", limit=3, start="first")
    newer = await client.history("open.history", limit=3, after=oldest.cursor)
    pages = [("".join(map(Message.text, page.messages)), page.more) for page in (newest, older, oldest, newer)]
    assert pages == [("cde", True), ("ab", False), ("abc", True), ("de", False)]
    time = newer.messages[0].time
    since = await client.history("open.history", start=time)
    assert since.messages == [it for it in oldest.messages + newer.messages if it.time >= time]


async def test_message_is_delivered_again_after_nack(client: Client) -> None:
    first = await client.publish("open.nack", "a")
    subscription = client.subscribe("open.nack", start="first", manual_acks=True)
    refused = await message(subscription)
    refused.nack()
    again = await message(subscription)
    assert (again.text(), again.attempt) == ("a", 2)
    assert subscription.acked_cursor != str(first.position)
    again.ack()
    assert subscription.acked_cursor == str(first.position)


async def test_group_gets_unacknowledged_messages_of_a_member_that_left(client: Client, node: Node) -> None:
    for text in "abc":
        await client.publish("open.manual", text)
    async with Client(node.address) as leaving:
        member = leaving.subscribe_group("open.manual", "manual", manual_acks=True)
        held = [await message(member) for _ in range(3)]
        held[0].ack()
    assert await texts(client.subscribe_group("open.manual", "manual"), 2) == ["b", "c"]


@pytest.mark.parametrize("block", ["client", "subscription"])
@pytest.mark.parametrize("fails", [False, True])
async def test_last_message_of_a_member_is_acknowledged_unless_its_block_fails(
    client: Client, node: Node, block: str, fails: bool
) -> None:
    group = f"{block}-{fails}"
    for text in "ab":
        await client.publish(f"open.exit.{group}", text)
    leaving = Client(node.address)
    member = leaving.subscribe_group(f"open.exit.{group}", group)
    try:
        async with leaving if block == "client" else member:
            assert await texts(member, 1) == ["a"]
            if fails:
                raise ZeroDivisionError
    except ZeroDivisionError:
        pass
    await leaving.close()
    assert await texts(client.subscribe_group(f"open.exit.{group}", group), 1) == ["a" if fails else "b"]


@pytest.mark.parametrize("closed", ["client", "subscription"])
async def test_close_ends_a_waiting_loop(client: Client, closed: str) -> None:
    subscription = client.subscribe("open.close")
    has_begun = asyncio.Event()

    async def read() -> None:
        async for event in subscription:
            assert isinstance(event, Subscribed)
            has_begun.set()

    reading = asyncio.create_task(read())
    await has_begun.wait()
    await client.publish("open.other", "gives the loop time to wait again")
    await client.close() if closed == "client" else subscription.close()
    await reading
    with pytest.raises(SubscribeError) as error:
        await subscription.next()
    assert error.value.code == "CLOSED"
