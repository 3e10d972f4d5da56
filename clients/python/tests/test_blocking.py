"""The blocking classes have the interface of those for asyncio."""

import inspect
from unittest.mock import AsyncMock, Mock

import multibeam
import pytest
from multibeam import blocking

pytestmark = [pytest.mark.pure, pytest.mark.parametrize("name", ["Client", "HttpApi", "Presence", "Subscription"])]


def public_methods(cls: type) -> dict[str, list[tuple[object, ...]]]:
    """The name, kind and default of each parameter, by method."""
    return {
        name: [(it.name, it.kind, it.default) for it in inspect.signature(method).parameters.values()]
        for name, method in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_")
    }


def test_blocking_class_has_the_same_methods_and_arguments(name: str) -> None:
    expected = public_methods(getattr(multibeam, name))
    if name == "Client":
        # These replace `asyncio.timeout`.
        for method in ("history", "current_cursor"):
            expected[method].append(("timeout", inspect.Parameter.KEYWORD_ONLY, 30))
    assert public_methods(getattr(blocking, name)) == expected


def test_mock_of_a_blocking_class_has_no_coroutines(name: str) -> None:
    cls = getattr(blocking, name)
    mock = Mock(spec=cls)
    assert not any(isinstance(getattr(mock, method), AsyncMock) for method in public_methods(cls))
