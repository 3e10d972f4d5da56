"""Tokens, removal and presence."""

import asyncio
import time

import pytest
from events import begun, message, texts
from multibeam import (
    ApiError,
    Client,
    ConnectError,
    HistoryError,
    HttpApi,
    Member,
    PresenceEvent,
    Removal,
    SubscribeError,
    blocking,
    sign_token,
    topic_segment,
)
from nodes import SECRET, Node

BACK_END = sign_token(SECRET, "back-end", publish=["room.>"], subscribe=["$presence.>"], manage=["revoke"])


async def test_signed_token_gives_its_rights_and_names_the_sender(node: Node) -> None:
    token = sign_token(SECRET, "ann@example.org", publish="user.${sub}.>", subscribe=["user.${sub}.>"], kid="secret")
    inbox = f"user.{topic_segment('ann@example.org')}.msg"
    async with Client(node.address, token=token) as client:
        await client.publish(inbox, "hello")
        assert (await message(client.subscribe(inbox, start="first"))).sender == "ann@example.org"


@pytest.mark.pure
@pytest.mark.parametrize("secret", ["short", "-----BEGIN PRIVATE KEY-----\n" + "A" * 64])
def test_unsuitable_secret_is_refused(secret: str) -> None:
    with pytest.raises(ValueError):
        sign_token(secret, "42")


@pytest.mark.pure
@pytest.mark.parametrize("user", [False, 4.2, b"42", {"id": 42}, object()])
def test_user_of_a_wrong_type_is_refused(user: object) -> None:
    with pytest.raises(TypeError):
        sign_token(SECRET, user)  # type: ignore[arg-type]


async def test_refused_token_closes_the_client(node: Node) -> None:
    expired = sign_token(SECRET, "42", issued_at=time.time() - 600, lifetime=60)
    for token, code in [(sign_token("x" * 32, "42"), "TOKEN_INVALID"), (expired, "TOKEN_EXPIRED")]:
        with pytest.raises(ConnectError) as error:
            async with Client(node.address, token=token):
                pass
        assert (error.value.code, error.value.retryable) == (code, False)


async def test_failing_token_function_is_logged_and_retried(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    tokens = [sign_token(SECRET, "retry", publish=["room.retry"]), None]
    client = Client(node.address, token=tokens.pop)  # type: ignore[arg-type]
    await client.publish("room.retry", "x")
    assert "returned NoneType" in str(client.status.last_error) and "returned NoneType" in caplog.text
    await client.close()


async def test_tokens_are_renewed_before_they_expire(node: Node) -> None:
    renewed = {None: asyncio.Event(), "room.renew": asyncio.Event()}
    called = set[str | None]()

    async def token(subscription: str | None = None) -> str:
        if subscription in called:
            renewed[subscription].set()
        lifetime = 3600 if subscription in called else 3
        called.add(subscription)
        return sign_token(SECRET, "renew", subscription=subscription, publish=["room.renew"], lifetime=lifetime)

    async with Client(node.address, token=token) as client:
        subscription = await begun(client.subscribe("room.renew", token=lambda: token("room.renew")))
        await asyncio.gather(*(event.wait() for event in renewed.values()))
        await client.publish("room.renew", "x")
        assert await texts(subscription, 1) == ["x"]


async def test_subscription_is_interrupted_while_its_token_cannot_be_renewed(node: Node) -> None:
    now = int(time.time())
    tokens = [sign_token(SECRET, "lapsed", subscription="room.lapsed", issued_at=now)]
    async with Client(node.address, token=sign_token(SECRET, "lapsed")) as client:
        subscription = await begun(client.subscribe("room.lapsed", token=lambda: tokens[0]))
        states = subscription.state_changes()
        assert await anext(states) == "live"
        tokens.clear()
        await HttpApi(node.api, token=BACK_END).unsubscribe("lapsed", "room.lapsed", issued_up_to=now)
        assert (await anext(states), client.status.state) == ("interrupted", "connected")
        tokens.append(sign_token(SECRET, "lapsed", subscription="room.lapsed", issued_at=now + 1))
        assert await anext(states) == "live"
        subscription.close()
        assert [state async for state in states] == ["closed"]


async def test_purge_leaves_only_its_marker(node: Node) -> None:
    token = sign_token(SECRET, "moderator", publish=["room.purged"], subscribe=["room.purged"], manage=["backend"])
    api = HttpApi(node.api, token=token)
    await api.publish("room.purged", "abuse")
    receipt = await api.purge("room.purged")
    async with Client(node.address, token=token) as client:
        (marker,) = (await client.history("room.purged")).messages
    assert (marker.position, marker.body, list(marker.headers)) == (receipt.position, b"", ["$purged"])


async def test_new_rights_apply_after_a_refresh_or_a_refused_subscription(node: Node) -> None:
    rooms = list[str]()
    async with Client(node.address, token=lambda: sign_token(SECRET, "new", publish=rooms, subscribe=rooms)) as client:
        rooms.append("room.refreshed")
        await client.refresh_token()
        await client.publish("room.refreshed", "x")
        rooms.append("room.retried")
        await begun(client.subscribe("room.retried"))


async def test_subscription_token_allows_history_groups_and_presence(node: Node) -> None:
    token = sign_token(SECRET, "own", subscription="room.own", subscribe=["$presence.room.own", "$group.own"])
    async with Client(node.address, token=BACK_END) as back_end:
        await back_end.publish("room.own", "x")
    async with Client(node.address, token=sign_token(SECRET, "own")) as client:
        with pytest.raises(HistoryError, match="FORBIDDEN"):
            await client.history("room.own")
        with pytest.raises(SubscribeError, match="FORBIDDEN"):
            await client.subscribe("room.own", token=lambda: "").next()
        assert len((await client.history("room.own", token=token)).messages) == 1
        assert await texts(client.subscribe_group("room.own", "own", token=lambda: token), 1) == ["x"]
        assert (await client.presence("room.own", token=token).next()).type == "ready"


async def test_removed_user_loses_one_room_and_keeps_the_other(node: Node) -> None:
    now = int(time.time())
    token = sign_token(SECRET, 7, subscription="room.lost", issued_at=now)
    async with (
        Client(node.address, token=sign_token(SECRET, 7, subscribe=["room.kept"], issued_at=now)) as user,
        Client(node.address, token=BACK_END) as back_end,
    ):
        lost, kept = await begun(user.subscribe("room.lost", token=token)), await begun(user.subscribe("room.kept"))
        removal = await HttpApi(node.api, token=lambda: BACK_END).unsubscribe(7, "room.lost", issued_up_to=now)
        assert removal == Removal(issued_up_to=now, confirmed=True)
        await back_end.publish_each("room.*", ["lost", "kept"], "x")
        for refused in (lost, user.subscribe("room.lost", token=token)):
            with pytest.raises(SubscribeError, match="TOKEN_REVOKED"):
                await refused.next()
        assert await texts(kept, 1) == ["x"]
        await begun(
            user.subscribe("room.lost", token=sign_token(SECRET, 7, subscription="room.lost", issued_at=now + 1))
        )


def test_disconnect_closes_the_client_of_a_user(node: Node) -> None:
    with blocking.Client(node.address, token=sign_token(SECRET, "gone")) as user:
        api = blocking.HttpApi(node.api.replace("http:", "https:"), token=BACK_END, ca_file=node.certificate)
        api.disconnect("gone")
        *_, last = user.status_changes()
        assert last.last_error and last.last_error.code == "TOKEN_REVOKED"


@pytest.mark.pure
async def test_api_errors_have_the_status_and_the_reason(node: Node) -> None:
    with pytest.raises(ApiError, match="revoke") as error:
        await HttpApi(node.api, token=sign_token(SECRET, "42")).unsubscribe("43", "room.x")
    assert (error.value.status, error.value.retryable) == (403, False)
    with pytest.raises(ApiError, match="certificate") as error:
        await HttpApi(node.api.replace("http:", "https:"), token=BACK_END).unsubscribe("43", "room.x")
    assert error.value.status is None


async def test_subscription_without_presence_gets_messages_and_is_not_listed(node: Node) -> None:
    async with (
        Client(node.address, token=BACK_END) as back_end,
        Client(node.address, token=sign_token(SECRET, "ann", subscribe=["room.unread"])) as ann,
        Client(node.address, token=sign_token(SECRET, "bob", subscribe=["room.unread"])) as bob,
    ):
        presence = back_end.presence("room.unread")
        assert await presence.next() == PresenceEvent("ready", None)
        unread = await begun(ann.subscribe("room.unread", presence=False))
        await back_end.publish("room.unread", "x")
        assert await texts(unread, 1) == ["x"]
        # Ann has subscribed first, so she would join first.
        async with bob.subscribe("room.unread"):
            assert await presence.next() == PresenceEvent("joined", Member("bob", None, None))


async def test_presence_lists_each_user_once(node: Node) -> None:
    ann, bob = Member("ann", None, {"name": "Ann"}), Member("bob", None, None)
    ann_token = sign_token(SECRET, "ann", subscribe=["room.presence"], info=ann.info)
    async with (
        Client(node.address, token=BACK_END) as back_end,
        Client(node.address, token=ann_token) as first_tab,
        Client(node.address, token=ann_token) as second_tab,
        Client(node.address, token=sign_token(SECRET, "bob", subscribe=["room.presence"])) as bob_tab,
    ):
        presence = back_end.presence("room.presence")
        assert await presence.next() == PresenceEvent("ready", None)
        tabs = [await begun(tab.subscribe("room.presence")) for tab in (first_tab, second_tab)]
        assert await presence.next() == PresenceEvent("joined", ann)
        tabs[0].close()
        async with bob_tab.subscribe("room.presence"):
            assert await presence.next() == PresenceEvent("joined", bob)
            assert presence.members == [ann, bob]
        assert await presence.next() == PresenceEvent("left", bob)
        assert presence.members == [ann]
