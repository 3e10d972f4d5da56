"""The compiled part of the client. It is an extra, so it is imported when it is first used. `_native.pyi` has its types."""

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    # Tools that inspect all modules ask for such names, and expect no other error.
    if not name[:1].isupper():
        raise AttributeError(name)
    try:
        module = importlib.import_module("multibeam_native")
    except ModuleNotFoundError as error:
        text = "Client needs the compiled extra; run pip install 'multibeam[client]', or publish with HttpApi"
        raise ImportError(text) from error
    return getattr(module, name)
