"""Records what one test request shows, for the report of ``concordat survey`` (L13)."""

import inspect
import json
import sys
from collections.abc import Iterator
from types import FrameType

_PACKAGE = __name__.partition(".")[0]
_MIDDLEWARE = tuple(f"{_PACKAGE}._internal.adapters.{name}" for name in ("asgi", "wsgi", "django.middleware"))


class Survey:
    def __init__(self, file: str, id: str) -> None:
        self._file, self._id = file, id

    def record(self, event: str, **fields: object) -> None:
        # Test processes share the file, so a record must be a single write.
        with open(self._file, "ab", buffering=0) as out:
            out.write(json.dumps({"request": self._id, "event": event, **fields}).encode() + b"\n")


def _frames() -> Iterator[FrameType]:
    """Yield the running code's callers, including those that wait for a greenlet of SQLAlchemy's asyncio extension."""
    frame = inspect.currentframe()
    greenlet = sys.modules["greenlet"].getcurrent() if "greenlet" in sys.modules else None
    while frame:
        yield frame
        frame = frame.f_back
        if not frame and greenlet and (greenlet := greenlet.parent):
            frame = greenlet.gr_frame


def site() -> str:
    """Return the innermost line of the application's own code, or else of the package that called the database."""
    in_package = ""
    for frame in _frames():
        module, file = frame.f_globals.get("__name__", ""), frame.f_code.co_filename
        if module in _MIDDLEWARE:
            break
        top = module.partition(".")[0]
        if top in (_PACKAGE, "sqlalchemy") or top in sys.stdlib_module_names or file.startswith("<"):
            continue

        line = f"{file}:{frame.f_lineno}"
        if "site-packages" not in file and "dist-packages" not in file:
            return line
        if not module.startswith("django.db."):
            in_package = in_package or line
    return in_package
