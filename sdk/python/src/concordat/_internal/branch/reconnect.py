"""Keeps a driver for MariaDB or MySQL from replacing the session of a branch.

These drivers can reconnect an existing connection object. The server then rolls the branch back, and later statements
would commit by themselves in the new session. The application may hold the driver's own connection, so the methods are
overridden on that object rather than on a proxy.
"""

from collections.abc import Callable
from typing import Any

from ..wire.errors import Error
from ..wire.problem import Problem
from .sql_error import LOST_SESSION, error_code


def pin_session(driver: Any) -> Callable[[], None]:
    """Keep the driver's connection in its session. Return the function that allows it to reconnect again."""
    driver = getattr(driver.thread_id, "__self__", driver)  # the connection behind a tracer's proxy
    ping = driver.ping

    def refuse(*args: object, **options: object) -> None:
        raise Error(
            Problem(
                "unsupported-driver-feature",
                "the driver cannot replace the session of a run: reconnect before the transaction begins",
            )
        )

    overrides: dict[str, Any] = {name: refuse for name in ("connect", "change_user") if hasattr(driver, name)}
    overrides["ping"] = lambda reconnect=False: ping(False)

    # After any ping(True), mysqlclient's C library reconnects by itself. In a transaction, it first reports one error.
    if hasattr(driver, "store_result"):
        overrides["query"] = _until_lost(driver.query)

    attributes = vars(driver)
    previous = {name: attributes[name] for name in overrides if name in attributes}
    attributes.update(overrides)

    def unpin() -> None:
        for name in overrides:
            attributes.pop(name, None)
        attributes.update(previous)

    return unpin


def _until_lost(query: Callable[[Any], object]) -> Callable[[Any], object]:
    """Wrap ``query``, so that it sends nothing more once it has reported a lost session."""
    lost: Exception | None = None

    def send(sql: Any) -> object:
        nonlocal lost
        if lost:
            raise lost
        try:
            return query(sql)
        except Exception as error:
            if error_code(error) in LOST_SESSION:
                lost = error
            raise

    return send
