"""The texts of a branch's statements, which tell whether it may have reached stored code that notifies."""

from .stored_code import matches

_MAX_TEXTS = 256
_MAX_LENGTH = 1 << 20


class SentTexts:
    def __init__(self) -> None:
        self._texts: set[str] | None = set()  # None once there are too many
        self._length = 0

    def add(self, text: str) -> None:
        if self._texts is None or text in self._texts:
            return
        self._texts.add(text)
        self._length += len(text)
        if len(self._texts) > _MAX_TEXTS or self._length > _MAX_LENGTH:
            self._texts = None

    def may_match(self, pattern: str) -> bool:
        return self._texts is None or any(matches(pattern, text) for text in self._texts)
