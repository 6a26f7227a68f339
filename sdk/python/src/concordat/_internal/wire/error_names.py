"""Reads and moves the names of errors.

A message ends with its error's name in brackets, which is the heading of an entry in docs/reference/errors.md. The name
is part of the message's literal. Code that embeds or extends a message uses these functions, so that the result ends
with exactly one name.
"""

import re
from typing import Final

ERROR_NAME: Final = "[a-z0-9-]{1,48}"

_SUFFIX = re.compile(rf" \[({ERROR_NAME})]\Z")


def name_in(message: str) -> str:
    """Return the name that ends one of the library's own messages, or ""."""
    match = _SUFFIX.search(message)
    return match[1] if match else ""


def unnamed(message: str) -> str:
    return _SUFFIX.sub("", message)


def extended(message: str, text: str) -> str:
    """Add text to a message, before its name."""
    words = unnamed(message)
    return words + text + message[len(words) :]


def renamed(message: str, name: str) -> str:
    """Give a message the name of its cause, whose text it may quote. An empty name changes nothing."""
    suffix = f" [{name}]"
    return unnamed(message).replace(suffix, "") + suffix if name else message


def routine_error_name(error: BaseException) -> str:
    """Return the name of a driver's error that one of Concordat's SQL routines has raised, or ""."""
    if len(error.args) == 2 and isinstance(error.args[0], int):  # MariaDB or MySQL
        message = str(error.args[1])
    elif getattr(error, "sqlstate", None) or getattr(error, "pgcode", None):
        message = str(error).partition("\n")[0]  # the other lines are details and context
    else:
        return ""
    return name_in(message) if message.startswith("concordat:") else ""
