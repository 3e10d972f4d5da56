"""Worker: stores its share of the telemetry, and commands the cooling of the machines.

Usage: worker.py SERVER NAME DATABASE, with a token in the variable MULTIBEAM_TOKEN.
"""

import json
import os
import sqlite3
import sys

from multibeam import Gap, Message, Subscribed, blocking

SCHEMA = (
    "CREATE TABLE IF NOT EXISTS readings (machine, position, time, celsius, worker, PRIMARY KEY (machine, position))"
)


# region: handle
def handle(client: blocking.Client, database: sqlite3.Connection, name: str, message: Message) -> None:
    """Handles one reading. That is safe to repeat, because a worker may die before its acknowledgement arrives."""
    machine, reading = message.topic.removeprefix("telemetry."), message.json()
    print(f"{name}: {machine} is at {reading['celsius']:.0f} °C")
    row = (machine, str(message.position), message.time.isoformat(), reading["celsius"], name)
    database.execute("INSERT OR IGNORE INTO readings VALUES (?, ?, ?, ?, ?)", row)
    needs_cooling = reading["celsius"] > (60 if reading["cooling"] else 80)
    if needs_cooling != reading["cooling"]:
        client.publish(f"command.{machine}", json.dumps({"cooling": needs_cooling}), last_value=True)
        # endregion


def main(server: str, name: str, path: str) -> None:
    # Each statement is committed at once. The data of this example is temporary, so it need not survive a power cut.
    database = sqlite3.connect(path, timeout=20, isolation_level=None)
    database.execute("PRAGMA synchronous = OFF")
    database.execute(SCHEMA)
    with blocking.Client(server, token=os.environ["MULTIBEAM_TOKEN"]) as client:
        for event in client.subscribe_group("telemetry.*", "workers", manual_acks=True):
            match event:
                case Message():
                    handle(client, database, name, event)
                    event.ack()
                case Subscribed():
                    print(f"{name}: has {len(event.parts)} lanes")
                case Gap():
                    print(f"{name}: readings in partition {event.partition} are lost ({event.reason})")


if __name__ == "__main__":
    main(*sys.argv[1:])
