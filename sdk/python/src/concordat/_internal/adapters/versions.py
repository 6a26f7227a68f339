"""The framework versions that the adapters support.

Each adapter checks the minimum version before importing from its framework, because a plain ImportError would not tell
the user what to do. A newer version is rejected only if it lacks an internal API that the adapter needs.
"""

import importlib
import re

from ..wire.problem import Problem

# For each module: the oldest version that the adapter can import, and the versions to recommend in error messages.
_SUPPORTED = {
    "django": ((5, 2), "Django 5.2 to 6.1"),
    "sqlalchemy": ((2, 0), "SQLAlchemy 2.0 or 2.1"),
    "starlette": ((0, 20, 1), "Starlette 1.x"),
}


def needs(module: str) -> str:
    """Return the start of an error about a framework's version."""
    return f"concordat needs {_SUPPORTED[module][1]}, but found version {_version(module)}"


def check(module: str) -> None:
    """Raise ImportError if a framework is too old."""
    numbers = tuple(int(number) for number in re.findall(r"\d+", _version(module)))
    if numbers < _SUPPORTED[module][0]:
        raise ImportError(Problem("unsupported-framework", f"{needs(module)}"), name=module)


def _version(module: str) -> str:
    return str(importlib.import_module(module).__version__)
