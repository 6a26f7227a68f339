"""Support for adapters that override a method on one of the application's objects."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def overridden(target: object, name: str) -> Callable[..., Any]:
    """Return a function that calls what the method would be without an override. Call this before overriding it.

    The function looks at the object's class on every call. Tracers and mocks patch classes, often after the application
    has wrapped its objects, and a saved bound method would bypass them.
    """
    own: Callable[..., Any] | None = vars(target).get(name)
    if own is not None:
        return own

    def call(*args: Any, **options: Any) -> Any:
        member = next(vars(base)[name] for base in type(target).__mro__ if name in vars(base))
        method = member.__get__(target, type(target)) if hasattr(member, "__get__") else member
        return method(*args, **options)

    return call
