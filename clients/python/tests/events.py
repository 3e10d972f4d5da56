"""Reads the events that a test expects."""

from multibeam import Gap, Message, Subscribed, Subscription


async def begun(subscription: Subscription) -> Subscription:
    assert isinstance(await subscription.next(), Subscribed)
    return subscription


async def message(subscription: Subscription) -> Message:
    while not isinstance(event := await subscription.next(), Message):
        assert not isinstance(event, Gap)
    return event


async def texts(subscription: Subscription, count: int) -> list[str]:
    return [(await message(subscription)).text() for _ in range(count)]
