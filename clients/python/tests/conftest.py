"""Fixtures. The tests share one node, so each uses topics and subjects of its own."""

from collections.abc import AsyncIterator, Iterator

import pytest
from multibeam import Client
from nodes import Node, single_node


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
async def client(node: Node) -> AsyncIterator[Client]:
    """A client without a token, which may use the topics `open.>`."""
    async with Client(node.address) as client:
        yield client
