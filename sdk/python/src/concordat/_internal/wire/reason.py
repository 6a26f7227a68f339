"""Encodes the human-readable reason that a service sends to its caller with a failure or refusal."""

import re
from typing import Final

MAX_REASON: Final = 1000  # the maximum number of characters that a service can add to its caller's error message


def printable(text: str) -> str:
    """Sanitize text for headers, logs and terminals, by reducing it to one bounded line of printable ASCII."""
    return re.sub("[^!-~]+", " ", text).strip()[:MAX_REASON].strip()


def format_reason(text: str, parameter: str = "reason") -> str:
    # A semicolon would end the parameter, and a comma would look like a repeated header.
    encoded = printable(text).replace("%", "%25").replace(",", "%2C").replace(";", "%3B")
    return f";{parameter}={encoded}" if encoded else ""


def parse_reason(encoded: str) -> str:
    return printable(encoded.replace("%3B", ";").replace("%2C", ",").replace("%25", "%"))
