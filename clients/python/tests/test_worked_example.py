"""Tokens in docs/reference/client.py. `crates/cli/tests/python_client.rs` tests the rest of it."""

import asyncio
import sys
from pathlib import Path

from multibeam import Client, HttpApi, sign_token
from nodes import SECRET, Node

EXAMPLE = Path(__file__).parents[3] / "docs/reference/client.py"


async def test_worked_example_renews_its_token_and_reports_a_removal(node: Node, tmp_path: Path) -> None:
    token_file = tmp_path / "token"

    def write_token(name: str, lifetime: int) -> None:
        token = sign_token(SECRET, "doc", subscribe=["room.doc"], lifetime=lifetime, info=name)
        (tmp_path / "next").write_text(token)
        (tmp_path / "next").replace(token_file)

    write_token("first", lifetime=12)
    admin = sign_token(SECRET, "admin", publish=["room.doc"], subscribe=["$presence.>"], manage=["revoke"])
    async with Client(node.address, token=admin) as client:
        presence = client.presence("room.doc")
        await presence.next()
        command = [str(EXAMPLE), "--server", node.address, "--token-file", str(token_file), "room.doc"]
        example = await asyncio.create_subprocess_exec(
            sys.executable, "-I", "-S", *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        try:
            assert example.stdout and (await presence.next()).type == "joined"
            write_token("second", lifetime=3600)
            await presence.next()
            assert [member.info for member in presence.members] == ["second"]
            # A reconnect would have printed a line before these.
            position = (await client.publish("room.doc", "hello")).position
            assert await example.stdout.readline() == f"room.doc {position} hello\n".encode()
            await HttpApi(node.api, token=admin).unsubscribe("doc", "room.doc")
            assert (await example.stdout.readline()).startswith(b"refused: 30 ")
        finally:
            example.kill()
            await example.communicate()
