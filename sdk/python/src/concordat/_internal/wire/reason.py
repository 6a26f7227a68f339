"""The reason of a failure or refusal, which a service tells its caller."""

import re
from typing import Final

MAX_REASON: Final = 1000  # the most characters that a service can put into its caller's error


def printable(text: str) -> str:
    """Make a text safe for a header, a log and a terminal: one line of printable ASCII, of limited length."""
    return re.sub("[^!-~]+", " ", text).strip()[:MAX_REASON].strip()


def format_reason(text: str) -> str:
    # A semicolon would end the parameter, and a comma would look like a repeated header.
    encoded = printable(text).replace("%", "%25").replace(",", "%2C").replace(";", "%3B")
    return f";reason={encoded}" if encoded else ""


def parse_reason(encoded: str) -> str:
    return printable(encoded.replace("%3B", ";").replace("%2C", ",").replace("%25", "%"))
