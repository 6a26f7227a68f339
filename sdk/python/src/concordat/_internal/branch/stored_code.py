"""What the routines report about a database's triggers, views and functions."""

import re
from typing import NamedTuple


class StoredCode(NamedTuple):
    """The regular expressions that begin_branch returns in MariaDB and MySQL. An empty one matches nothing."""

    locking: str = ""  # the functions and views that lock rows
    reading: str = ""  # the tables and routines whose code reads from the snapshot when a write reaches it
    gaps: str = ""  # those whose code relies on gap locks


def matches(pattern: str, text: str) -> bool:
    return bool(pattern) and re.search(pattern, text, re.IGNORECASE | re.ASCII) is not None
