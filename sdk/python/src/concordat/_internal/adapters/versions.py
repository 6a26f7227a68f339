"""The versions of frameworks that the adapters support.

An adapter checks the lower bound before it imports its framework, whose own ImportError would name no remedy. A newer
version is refused only if it lacks a private part that the adapter needs.
"""

from __future__ import annotations

import importlib
import re

# For each module: the first version that has what the adapter imports, and what an error asks for.
_SUPPORTED = {
    "django": ((5, 2), "Django 5.2 to 6.1"),
    "sqlalchemy": ((2, 0), "SQLAlchemy 2.0 or 2.1"),
    "starlette": ((0, 20, 1), "Starlette 1.x"),
}


def needs(module: str) -> str:
    """Return the start of an error about a framework's version."""
    return f"concordat needs {_SUPPORTED[module][1]}, and finds version {_version(module)}"


def check(module: str) -> None:
    """Raise ImportError if a framework is too old."""
    numbers = tuple(int(number) for number in re.findall(r"\d+", _version(module)))
    if numbers < _SUPPORTED[module][0]:
        raise ImportError(needs(module), name=module)


def _version(module: str) -> str:
    return str(importlib.import_module(module).__version__)
