"""Keeps signing keys and tokens out of logs."""


class Secret(str):
    """A string that ``repr`` does not reveal, as in a printed dictionary or the local variables of a traceback."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"
