"""A test's request that a survey runs in a transaction of its own (L13).

The request follows the rules of a service, but its branches are the ordinary transactions of test mode. They commit as
soon as the handler has succeeded, as if the caller had committed at once.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ..branch.test_mode import OrdinaryBranch
from ..context import Bound
from ..localtx.sqltext.tables import shape_of
from ..runtime import Runtime
from ..wire import errors
from ..wire.names import random_name
from ..wire.problem import problem_of
from ..wire.reply import Reply, text_reply
from ..wire.signing import TransactionHeader, Waits
from ..wire.survey import Survey, site
from . import testmode
from .context import current
from .incoming import Headers, IncomingRequest
from .request import Request
from .route import Route

_TIMEOUT_MS = 3_600_000  # long enough for a pause in a debugger
_LOCK_TIMEOUT_MS = 5000

# Called before each request, so that adapters can separate the test's own work from the request's.
preparations: list[Callable[[], object]] = []


# The surveys by transaction id. They are kept, because a thread may outlive its request.
_surveys: dict[str, Survey] = {}

_LONGEST_STATEMENT = 64 * 1024
_recorded: set[tuple[str, int, bool]] = set()  # the file, a shape, and whether a request sent it


def record_statement(sql: str, postgres: bool) -> None:
    """In a survey, record each kind of statement once, so that the command can find the readers that follow a table."""
    file = testmode.survey_file()
    if not file or len(sql) > _LONGEST_STATEMENT:
        return

    request = current()
    id = request.id if request and request.state.is_surveyed else ""
    key = file, shape_of(sql, postgres), bool(id)
    if key not in _recorded:
        _recorded.add(key)
        Survey(file, id).record("statement", sql=sql, site=site())


def _observe(error: errors.Error) -> None:
    """Record a refusal. Each one creates an exception, even if the application then catches it."""
    request = current()
    survey = _surveys.get(error.id or (request.id if request else ""))
    if survey and not isinstance(error, errors.ConflictError):
        survey.record("refusal", message=problem_of(error).message, site=site())


class SurveyedRequest(IncomingRequest):
    """Runs a handler, and adds what a real transaction would refuse or discard to the survey."""

    receipts = "none"

    def __init__(self, file: str, runtime: Runtime, route: Route, method: str, path: str) -> None:
        for prepare in preparations:
            prepare()

        id, run = f"survey-{random_name(20)}", random_name(15)
        header = TransactionHeader(id, run, _TIMEOUT_MS, _LOCK_TIMEOUT_MS, 0, Waits.LONG, 0)
        request = self._request = Request(runtime, header, [], route.get("isolation"), "an hour")
        request.in_test_mode = True
        request.defers_durable_blocks = route.get("defer_durable_blocks", False)
        request.state.reports_reads = False
        request.state.is_surveyed = True
        request.storage[IncomingRequest] = self

        self._method, self._path = method, path
        self._survey = _surveys[request.id] = Survey(file, request.id)
        errors.observers.add(_observe)
        self._expects_work = False  # the report counts such requests instead
        self._may_discard = route.get("discard_declined_writes", False)
        self._exception = None
        self._older_exception = sys.exc_info()[1]

    @contextmanager
    def context(self) -> Iterator[None]:
        with Bound(self._request):
            yield

    @property
    def headers(self) -> list[tuple[str, str]]:
        return []  # a test may check the application's own Cache-Control

    def cancel(self) -> None:
        """Do nothing, because a test client may disconnect as soon as it has sent the request."""

    async def _end(self, status: int | None, headers: Headers, responds: bool) -> Reply | None:
        request = self._request
        succeeded = status is not None and status < 400
        used_database = bool(request.schedulers)

        if succeeded:
            await self._check_exception(status)
            self._check_success(status)
        elif not self._may_discard and not request.state.failure:
            for scheduler in request.schedulers.values():
                for line in scheduler.savepoints.commits.write_sites:
                    self._survey.record("discard", site=line)

        committed = False
        try:
            if await request.vote(succeeded):
                for branch in request.branches:
                    assert isinstance(branch, OrdinaryBranch)
                    await branch.run(branch.commit)
                committed = True
        finally:
            await request.close(commit=committed)
            for reset in request.after_run:
                await reset(committed)

        failure = request.state.failure
        self._survey.record(
            "end",
            route=f"{self._method} {self.pattern or self._path}",
            status=status or 500,
            database=used_database,
            message=failure.problem.message if failure and succeeded else "",
        )

        await request.run_callbacks(committed)
        if status is None or (failure and succeeded):
            return text_reply(500, failure.problem if failure else "the handler failed")
        return None
