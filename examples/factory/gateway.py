"""Gateway: sends the temperature of one simulated machine, and switches its cooling on command.

Usage: gateway.py SERVER MACHINE, with a token in the variable MULTIBEAM_TOKEN.
"""

import asyncio
import json
import os
import random
import sys
from dataclasses import asdict, dataclass

from multibeam import Client, Message, PublishError


@dataclass
class Machine:
    celsius: float = 70
    cooling: bool = False


# region: telemetry
async def send_telemetry(client: Client, name: str, machine: Machine) -> None:
    while True:
        machine.celsius += random.uniform(1, 4) * (-1 if machine.cooling else 1)
        try:
            await client.publish(f"telemetry.{name}", json.dumps(asdict(machine)))
        except PublishError as error:
            # The client has already tried for 30 s. The next reading is more useful than this one.
            if not error.retryable:
                raise
            print(f"{name}: dropped a reading: {error}")
        await asyncio.sleep(0.5)
        # endregion


# region: commands
async def obey_commands(client: Client, name: str, machine: Machine) -> None:
    # Commands are last values, so a gateway that starts later begins with the command that is in force.
    async for event in client.subscribe(f"command.{name}", start="values"):
        if isinstance(event, Message):
            machine.cooling = event.json()["cooling"]
            print(f"{name}: cooling {'on' if machine.cooling else 'off'}, as {event.sender} commands")
            # endregion


async def main(server: str, name: str) -> None:
    machine = Machine()
    async with Client(server, token=os.environ["MULTIBEAM_TOKEN"]) as client:
        await asyncio.gather(send_telemetry(client, name, machine), obey_commands(client, name, machine))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
