"""What a checker knows of results and updates. Nothing runs this: mypy reads it in `make check`."""

from typing import Any, assert_type

from patterns.easy import AsyncClient, AsyncProducer, AsyncSubscriber, Client, Job, Producer, Subscriber


def square(number: int) -> int:
    return number * number


async def greet() -> str:
    return "hello"


def in_threads(producer: Producer, endpoint: str) -> None:
    assert_type(producer.submit("square", 2), Job[Any])
    assert_type(producer.submit_as("name", greet).result(), str)
    for job in producer.finished([producer.submit(square, 2, tries=3)]):
        assert_type(job.result(), int)
    assert_type(Subscriber(endpoint).get().value, Any)
    with Subscriber[float](endpoint) as subscriber:
        assert_type(subscriber.snapshot(), dict[str, float])
        for update in subscriber:
            assert_type(update.value, float)


async def in_asyncio(producer: AsyncProducer, endpoint: str) -> None:
    async for job in producer.finished([await producer.submit(greet)]):
        assert_type(await job.result(), str)
    async for update in AsyncSubscriber[int | None](endpoint):
        assert_type(update.value, int | None)


async def calls(client: Client, twin: AsyncClient) -> None:
    assert_type(client.call("square", 2), Any)
    assert_type(client.call(square, 2), int)
    assert_type(await twin.call(greet), str)
