"""Tests of the example; `clients/python/test` runs them."""

import asyncio
import json
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from factory import HERE, Factory
from multibeam import Client


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.05)


async def test_other_workers_handle_the_rest_when_one_is_killed(tmp_path: Path) -> None:
    logs = [tmp_path / f"worker-{number}" for number in (1, 2, 3)]

    def shares_are_even() -> bool:
        histories = [re.findall(r"has (\d+) lanes", log.read_text()) for log in logs]
        return sorted(int(history[-1]) for history in histories if history) == [10, 11, 11]

    async def publish(client: Client, numbers: range) -> None:
        """The temperature is the number of the message."""
        bodies = {number: json.dumps({"celsius": number, "cooling": number > 80}) for number in numbers}
        await asyncio.gather(*(client.publish(f"telemetry.m{number % 50}", body) for number, body in bodies.items()))

    with Factory(tmp_path) as factory, closing(sqlite3.connect(factory.database, timeout=60)) as database:

        def stored() -> list[tuple[int, str]]:
            return database.execute("SELECT celsius, worker FROM readings ORDER BY celsius").fetchall()

        factory.start_node()
        victim, *others = [factory.start_worker(log.name, factory.enter_context(log.open("w"))) for log in logs]
        await until(shares_are_even)
        async with Client(factory.server, token=factory.token("test", ["telemetry.*"], [])) as client:
            await publish(client, range(500))
            await until(lambda: len(stored()) == 500)
            # The lock holds the victim in the middle of a message, with more of them in its queue.
            database.execute("BEGIN EXCLUSIVE")
            await publish(client, range(500, 1000))
            await until(lambda: re.search(r"is at [5-9]\d\d ", logs[0].read_text()))
            victim.kill()
            victim.wait()
            database.rollback()
        await until(lambda: len(stored()) >= 1000)
        numbers, workers = zip(*stored(), strict=True)
        assert list(numbers) == list(range(1000))
        assert set(workers[:500]) == {"worker-1", "worker-2", "worker-3"}
        assert set(workers[500:]) == {"worker-2", "worker-3"}
        assert [worker.poll() for worker in others] == [None, None]


def test_hot_machines_get_commands_and_the_factory_stops_cleanly() -> None:
    with subprocess.Popen([sys.executable, HERE / "factory.py"], stdout=subprocess.PIPE, text=True) as factory:
        try:
            for report in ("cooling on, as worker-", "mill: cooling on, by MQTT"):
                assert factory.stdout and any(report in line for line in factory.stdout)
        finally:
            factory.terminate()
        # The output ends only when all processes have exited.
        factory.communicate()
    assert factory.returncode == 0
