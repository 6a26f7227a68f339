"""Bounds the rate of a log message that could otherwise repeat with every request."""

import math
import time

_MAX_PER_MINUTE = 10


class LogLimit:
    """Admits each subject once a minute, and only a few subjects. It has no lock, because a race only adds a line."""

    def __init__(self) -> None:
        self._since = -math.inf  # when the current minute began
        self._logged: set[str] = set()

    def admits(self, subject: str) -> bool:
        now = time.monotonic()
        if now - self._since >= 60:
            self._since, self._logged = now, set()
        if subject in self._logged or len(self._logged) >= _MAX_PER_MINUTE:
            return False

        self._logged.add(subject)
        return True
