"""Applies the check of ``drivers`` to psycopg2, whose connections and cursors are C types that cannot be patched.

``connection_factory`` and ``cursor_factory`` accept subclasses instead. If the application has chosen a class, the
guarded one derives from it, so its behavior and ``isinstance`` are unaffected. Such a class can be chosen only when the
connection is opened, usually before the first transaction, so this guard is installed as early as possible.
"""

import functools
import gc
import importlib
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from .drivers import ANY_WRITE, first_argument, guard_method
from .imports import Guards


def _guard_cursor_class(kind: type) -> None:
    for name, sql_of in {
        **dict.fromkeys(["execute", "executemany", "copy_expert"], first_argument),
        "copy_from": lambda *args, **options: ANY_WRITE,
        "callproc": lambda *args, **options: "SELECT a_function()",
    }.items():
        guard_method(kind, name, sql_of, postgres=True, connection_of=lambda cursor: cursor.connection)


class _Factories:
    """Derives guarded factories from the application's, for either connections or cursors."""

    def __init__(self, plain: type, guarded: type, finish: Callable[[type], object] = lambda kind: None) -> None:
        self._plain, self._guarded, self._finish = plain, guarded, finish
        # Tracers define a class for each connection, so the cache needs a bound.
        self._subclass: Callable[[type], type] = functools.lru_cache(maxsize=256)(self._derive)

    def guard(self, factory: Any) -> Any:
        if factory is None or factory is self._plain:
            return self._guarded
        if isinstance(factory, type):
            return self._subclass(factory)
        return lambda *args, **options: self.adopt(factory(*args, **options))

    def adopt(self, instance: Any) -> Any:
        """Guard an object that exists already, unless its class is the C type itself."""
        if (subclass := self._subclass(type(instance))) is not type(instance):
            with suppress(TypeError):
                instance.__class__ = subclass
        return instance

    def _derive(self, kind: type) -> type:
        if issubclass(kind, self._guarded) or not issubclass(kind, self._plain):
            return kind
        try:
            # The guarded class comes last, so that it sees what the application's class passes to super().
            subclass = _named_like(kind, (kind, self._guarded))
        except Exception:  # the class does not allow subclasses, but it must still work
            return kind
        self._finish(subclass)
        return subclass


def _named_like(kind: type, bases: tuple[type, ...], **members: object) -> type:
    return type(kind.__name__, bases, {"__slots__": (), "__module__": kind.__module__, **members})


def _guard_psycopg2(psycopg2: Any) -> None:
    # ``connect`` looks up ``_connect`` on every call, so this also reaches code that has imported ``connect`` by name.
    connect = getattr(psycopg2, "_connect", None)
    if not connect or not isinstance(psycopg2.extensions.cursor, type):  # a test has put a stub in the module's place
        return
    plain_connection, plain_cursor = psycopg2.extensions.connection, psycopg2.extensions.cursor

    # Derived cursor classes are guarded on top as well, because their methods often call the C type without super().
    cursor_class = _named_like(plain_cursor, (plain_cursor,))
    _guard_cursor_class(cursor_class)
    cursors = _Factories(plain_cursor, cursor_class, _guard_cursor_class)

    open_cursor = plain_connection.cursor

    @functools.wraps(open_cursor)
    def cursor(
        self: Any, name: object = None, cursor_factory: object = None, withhold: bool = False, scrollable: object = None
    ) -> Any:
        factory = self.cursor_factory if cursor_factory is None else cursor_factory
        factory = cursor_class if factory is None else cursors.guard(factory)
        return open_cursor(self, name, factory, withhold, scrollable)

    connection_class = _named_like(plain_connection, (plain_connection,), cursor=cursor)
    connections = _Factories(plain_connection, connection_class)

    @functools.cache
    def guard_extras() -> None:
        extras = importlib.import_module("psycopg2.extras")
        for kind in extras.DictCursor, extras.RealDictCursor, extras.NamedTupleCursor:
            _guard_cursor_class(kind)

    def adopt(connection: Any) -> Any:
        """Guard a connection that was created without a guarded class, as far as that is possible."""
        if type(connection) is not plain_connection:
            return connections.adopt(connection)
        connection.cursor_factory = cursors.guard(connection.cursor_factory)
        guard_extras()
        return connection

    @functools.wraps(connect)
    def connect_guarded(dsn: str, connection_factory: object = None, *args: Any, **options: Any) -> Any:
        return adopt(connect(dsn, connections.guard(connection_factory), *args, **options))

    psycopg2._connect = connect_guarded
    for each in gc.get_objects() if _was_imported_first else ():
        if issubclass(type(each), plain_connection):
            adopt(each)


_was_imported_first = "psycopg2" in sys.modules  # then the application may have opened connections already
GUARDS: Guards = {"psycopg2": _guard_psycopg2}
