"""Whether test mode is on. ``concordat.testing`` turns it on."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any


@dataclass
class Mode:
    """The state of test mode."""

    force_retry: bool
    payloads: list[tuple[str, Any]] = field(default_factory=list)
    """The participant and the payload of each submitted branch that has committed, in order."""
    _committed_ids: set[str] = field(default_factory=set, init=False, repr=False)


# This is no context variable, because a test client may run the application in another thread.
active: Mode | None = None
