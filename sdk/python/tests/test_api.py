"""Detect accidental breaking changes to the public names and signatures that api.txt lists.

To change them, replace api.txt with this file's output, and add an upgrade step to the changelog.
"""

import importlib
import inspect
from collections.abc import Iterator
from pathlib import Path
from typing import Any

MODULES = ["", ".adapters", ".asgi", ".django", ".httpx", ".requests", ".sqlalchemy", ".testing", ".wsgi"]
CREATED_BY_THE_LIBRARY = {"Transmission", "IncomingRequest", "Mode", "Reply", "Result"}


def describe_function(name: str, function: Any) -> Iterator[str]:
    """Describe a signature. Optional parameters get their own lines, because adding one is a compatible change."""
    parameters = [each.replace(annotation=each.empty) for each in inspect.signature(function).parameters.values()]
    required = inspect.Signature([each for each in parameters if each.default is each.empty])
    yield f"{name}{required}{' async' if inspect.iscoroutinefunction(function) else ''}"

    for position, each in enumerate(parameters):
        if each.default is not each.empty:
            yield f"{name} takes {each}" + ("" if each.kind is each.KEYWORD_ONLY else f" at {position}")


def describe(name: str, value: Any) -> Iterator[str]:
    if inspect.isfunction(value) or inspect.ismethod(value):
        yield from describe_function(name, value)
        return

    yield name
    if not inspect.isclass(value):
        return
    if issubclass(value, Exception):
        yield from (f"{name} is a {base.__name__}" for base in value.__bases__)
        yield from (f"{name}.{attribute}" for attribute in vars(value("")))

    special = {"__call__", "__enter__", "__exit__"}
    if value.__name__ not in CREATED_BY_THE_LIBRARY:
        special.add("__init__")
    for member in {*vars(value), *inspect.get_annotations(value), *getattr(value, "__members__", ())}:
        if member in special or not member.startswith("_"):
            attribute = getattr(value, member, None)
            yield from describe(f"{name}.{member}", None if inspect.isclass(attribute) else attribute)


def public_api() -> Iterator[str]:
    for module in (importlib.import_module(f"concordat{name}") for name in MODULES):
        for name in module.__all__:
            yield from describe(f"{module.__name__}.{name}", inspect.unwrap(getattr(module, name)))


def test_nothing_has_disappeared() -> None:
    listed = Path(__file__).with_name("api.txt").read_text().splitlines()
    assert listed
    assert set(listed) - set(public_api()) == set()


if __name__ == "__main__":
    print(*sorted(public_api()), sep="\n")
