"""Lets a query of the current local transaction stream its rows, until anything else needs the connection.

PostgreSQL computes a cursor's rows when they are fetched, with the settings and in the savepoint of that moment. So the
remaining rows are read before the next statement, savepoint command, commit or rollback, even if the application has
closed the cursor. The query then has all its effects and errors, as if it had been read at once.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, Final, Literal

from ..branch.branch import Branch
from ..wire.problem import Problem

_PAGE: Final = 1000  # the rows for each round trip, unless the application asks for a number


class Stream:
    """The result of a server-side cursor, with the fetch methods of the DB-API."""

    def __init__(
        self,
        branch: Branch,
        cursor: Any,
        fetching: Callable[[], AbstractContextManager[None]],
        on_buffered: Callable[[int], None],
    ) -> None:
        """``fetching`` encloses each use of the executed ``cursor``, and treats its errors as those of a statement."""
        self._branch = branch
        self._cursor = cursor
        self._fetching = fetching
        self._on_buffered = on_buffered
        self.description = cursor.description
        self._rows: deque[Any] = deque()
        self._server: Literal["has-rows", "ended"] = "has-rows"
        self._reader: Literal["reading", "closed", "saw-error"] = "reading"
        self._error: Exception | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if rows := self.fetchmany(1):
            return rows[0]
        raise StopIteration

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchall(self) -> list[Any]:
        return [row for page in iter(lambda: self.fetchmany(_PAGE), []) for row in page]

    def fetchmany(self, size: int | None = None) -> list[Any]:
        size = size or self._cursor.arraysize
        if len(self._rows) < size and self._server == "has-rows":
            with self._branch.lock:
                if self._server == "has-rows":  # another thread or task may have buffered them meanwhile
                    self._fetch(size)
        if len(self._rows) < size and self._error:
            self._reader = "saw-error"
            raise self._error
        return [self._rows.popleft() for _ in range(min(size, len(self._rows)))]

    def close(self) -> None:
        """Give up the remaining rows. This sends nothing, because the garbage collector may call it at any time."""
        if self._reader == "reading":
            self._reader = "closed"
        self._rows.clear()

    def finish(self) -> None:
        """Read the remaining rows. The caller holds the branch's lock."""
        while self._server == "has-rows":
            self._fetch(_PAGE)
        self._on_buffered(len(self._rows))

    def raise_unseen_error(self) -> None:
        """Raise an error from the buffered rows, unless the application has already received it."""
        if self._error and self._reader != "saw-error":
            self._reader = "saw-error"
            raise self._error

    def _fetch(self, size: int) -> None:
        try:
            with self._fetching():
                self._read_page(size)
        except Exception as error:
            self._server, self._error = "ended", error
            self._branch.scope.before_vote.append(self._forbid_unseen_error)

    def _read_page(self, size: int) -> None:
        """Close the cursor after its last page or an error, because one WITH HOLD cannot be prepared."""
        try:
            page = self._cursor.fetchmany(size)
        except Exception:
            with suppress(Exception):
                self._cursor.close()
            raise

        self.description = self._cursor.description  # psycopg2 has none before the first page
        if self._reader == "reading":
            self._rows += page
        if len(page) < size:
            self._cursor.close()
            self._server = "ended"

    def _forbid_unseen_error(self) -> None:
        if self._reader != "saw-error":
            message = f"a query failed in rows that the application did not read: {self._error}"
            self._branch.scope.forbid(Problem("ignored-error", message), self._error)


class Streams:
    """Keeps track of the one stream that a request can have open in a branch."""

    def __init__(self, branch: Branch) -> None:
        self._branch = branch
        self._open: Stream | None = None

    def add(self, stream: Stream) -> None:
        self._open = stream

    @contextmanager
    def exclusive(self) -> Iterator[None]:
        """Hold the branch's lock, and read the open stream to its end before the enclosed block runs."""
        with self._branch.lock:
            if self._open:
                self._open.finish()
                self._open = None
            yield

    def finish(self) -> None:
        """Read the open stream to its end, so that its transaction's state shows any error."""
        if self._open:
            with self.exclusive():
                pass
