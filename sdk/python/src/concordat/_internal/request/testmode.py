"""The process-wide state of test mode, which ``concordat.testing`` enables."""

import os
from dataclasses import dataclass, field
from typing import Any


@dataclass
class Mode:
    """The state of test mode."""

    # If True, each transaction that allows retries is rolled back once and run again, to test that retrying is safe.
    force_retry: bool
    payloads: list[tuple[str, Any]] = field(default_factory=list)
    """The (participant, payload) pairs of all committed transactions, in order."""
    _committed_ids: set[str] = field(default_factory=set, init=False, repr=False)


# A global rather than a context variable, because a test client may run the application on another thread.
active: Mode | None = None


def survey_file() -> str:
    """Return the file that receives the records of a survey, or "" if none is in progress."""
    return os.environ.get("CONCORDAT_SURVEY", "") if active else ""
