"""What went wrong, with its stable name, which is the heading of an entry in docs/reference/errors.md."""

import re
from typing import Final, Self

ERROR_NAME: Final = "[a-z0-9-]{1,48}"

_ROUTINE_MESSAGE = re.compile(rf"(?s)concordat:.* \[({ERROR_NAME})]")


class Problem(str):
    """The text of an error or a warning, which ends with its name in brackets. An empty name adds nothing.

    It is a string, so that it can be the argument of any exception.
    """

    __slots__ = ("message", "name")

    name: str
    message: str  # without the name

    def __new__(cls, name: str, message: str) -> Self:
        problem = super().__new__(cls, f"{message} [{name}]" if name else message)
        problem.name, problem.message = name, message
        return problem

    def __reduce__(self) -> tuple[type[Problem], tuple[str, str]]:
        return Problem, (self.name, self.message)

    def extended(self, text: str) -> Problem:
        """Add text to the message."""
        return Problem(self.name, self.message + text)

    def renamed(self, name: str) -> Problem:
        """Take the name of a cause, whose text the message may quote. An empty name changes nothing."""
        return Problem(name, self.message.replace(f" [{name}]", "")) if name else self


def problem_of(error: BaseException | None) -> Problem:
    """Return the problem with which the library created an exception. Any other has no name, whatever its text."""
    argument = error.args[0] if error is not None and error.args else None
    return argument if isinstance(argument, Problem) else Problem("", str(error))


def caused(message: str, cause: BaseException) -> Problem:
    """Append the problem of a cause to a message, which takes its name."""
    problem = problem_of(cause)
    return Problem(problem.name, f"{message}: {problem.message}")


def routine_error_name(error: BaseException) -> str:
    """Return the name of a driver's error that one of Concordat's SQL routines has raised, or "".

    Such an error comes from another program, and has only its text to carry the name.
    """
    if len(error.args) == 2 and isinstance(error.args[0], int):  # MariaDB or MySQL
        message = str(error.args[1])
    elif getattr(error, "sqlstate", None) or getattr(error, "pgcode", None):
        message = str(error).partition("\n")[0]  # the other lines are details and context
    else:
        return ""
    match = _ROUTINE_MESSAGE.fullmatch(message)
    return match[1] if match else ""
