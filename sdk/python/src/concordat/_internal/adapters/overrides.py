"""Support for adapters that override a method on one of the application's objects."""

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


def override(target: object, wrap: Callable[[Any], Any], **methods: object) -> None:
    """Override methods on one object, and arrange for ``wrap`` to do the same to every copy of it.

    An override is bound to its object. If a copy inherited it, the copy would send its requests through the original,
    with the original's credentials.
    """
    replaced = {name: vars(target)[name] for name in methods if name in vars(target)}
    reduce = overridden(target, "__reduce_ex__")

    def reduce_for_copy(protocol: int) -> tuple[Any, ...]:
        create, arguments, state, *items = reduce(protocol)

        # The copy gets the methods that ours have replaced, and then overrides of its own.
        inherited = {}
        if isinstance(state, dict):
            ours = {name for name, method in overrides.items() if state.get(name) is method}
            inherited = {name: replaced[name] for name in ours if name in replaced}
            state = {name: value for name, value in state.items() if name not in ours}

        return _create_wrapped, (create, arguments, inherited, wrap), state, *items

    # The modules copy and pickle look up __reduce_ex__ on the object, unlike most special methods.
    overrides = {**methods, "__reduce_ex__": reduce_for_copy}
    vars(target).update(overrides)


def _create_wrapped(
    create: Callable[..., Any], arguments: tuple[Any, ...], methods: dict[str, Any], wrap: Callable[[Any], Any]
) -> Any:
    duplicate = create(*arguments)
    vars(duplicate).update(methods)
    return wrap(duplicate)
