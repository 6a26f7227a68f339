"""The syntax of names, and the limits shared by the libraries for all languages."""

import math
import os
import secrets
from typing import Final

# A name that matches one of these patterns is safe to embed in a SQL literal.
ID: Final = r"(?!\.+(?::|$))[A-Za-z0-9._-]{1,48}"
PARTICIPANT: Final = r"[a-z0-9-]{1,64}"

SERVICE_NAME: Final = r"[A-Za-z0-9._-]{1,64}"
# Maps a service's name to its ticket, the token with which a later call continues the database transaction that the
# service has kept open. The ``ticket`` module describes the values, including BUSY and DONE.
Tickets = dict[str, str]
BUSY: Final = "busy"
DONE: Final = "done"

MAX_RECEIPTS: Final = 64
MAX_TICKETS: Final = 32
MAX_TIMEOUT: Final = 60.0
# Added to every run's timeout and to each limit on it, so that a developer can stop at a breakpoint. It is zero except
# in the environment of ``concordat dev --debug``.
DEBUG_ALLOWANCE: Final = 840.0 if os.environ.get("CONCORDAT_DEBUG_TIMEOUTS", "").strip() == "1" else 0.0


def random_name(length: int) -> str:
    """Return a random string of lowercase letters and digits, with 5 bits of entropy per character."""
    return secrets.token_bytes(length).translate(b"0123456789abcdefghijklmnopqrstuv" * 8).decode()


def participant_of(receipt: str) -> str:
    """Return the first part of a receipt, which has the form PARTICIPANT=ID:RUN:QUALIFIER."""
    return receipt.partition("=")[0]


def milliseconds(seconds: float) -> int:
    """Round up to whole milliseconds, ignoring floating-point noise. The result is at least 1."""
    return max(1, math.ceil(round(seconds * 1000, 3)))
