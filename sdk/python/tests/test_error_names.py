"""Tests of how an error gets its name. conftest.py checks that every error in the other tests has exactly one."""

import pickle
from contextlib import suppress

import httpx
import pytest
from support import answer, application, handle, signed, wsgi_client

import concordat
import concordat.httpx
from concordat._internal.wire.failure import Failure
from concordat._internal.wire.problem import Problem
from concordat._internal.wire.response import ReceiptsHeader


def error_after(status: int, receipts: str, *, is_signed: bool = True) -> concordat.Error:
    """Return the error that fails a run in which a service has sent this header."""

    def service(request: httpx.Request) -> httpx.Response:
        headers = answer(request.method, request.headers["Concordat-Transaction"], receipts)
        return httpx.Response(status, headers=headers if is_signed else {"Concordat-Receipts": receipts})

    client = concordat.httpx.wrap(httpx.Client(transport=httpx.MockTransport(service)))
    errors = []

    def call() -> None:
        try:
            for _ in range(2):  # after a conflict, only the next call raises
                client.get("http://stock")
        except concordat.Error as error:
            errors.append(error)

    handle(call)
    return errors[0]


@pytest.mark.parametrize(
    ("receipts", "name"),
    [
        ("failed rollback-only;reason=why;error=session-lock", "session-lock"),
        ("failed conflict exhausted;reason=why;error=too-many-prepared", "too-many-prepared"),
        ("failed rollback-only;error=from-a-newer-release", "from-a-newer-release"),
        # An older service sends no name.
        ("failed rollback-only;reason=why", "service-failed"),
        ("failed conflict deadlock", "deadlock"),
        ("failed conflict serialization", "serialization-failure"),
        ("failed conflict lock-timeout", "lock-timeout"),
        ("failed conflict lost-hold", "hold-lost"),
        ("failed conflict exhausted", "pool-exhausted"),
        ("failed conflict of-a-new-kind", "conflict"),
        ("failed second-call stock", "second-call"),
        ("failed missing-receipt", "missing-receipt"),
        # These are not names.
        ("failed rollback-only;reason=why [deadlock]", "service-failed"),
        ("failed rollback-only;error=Deadlock", "service-failed"),
        ("failed rollback-only;error=a] [b", "service-failed"),
        ("failed rollback-only;error=a;error=b", "service-failed"),
        (f"failed rollback-only;error={'a' * 49}", "service-failed"),
    ],
)
def test_a_failed_call_has_the_name_that_the_service_reports(receipts: str, name: str) -> None:
    error = error_after(500, receipts)
    assert error.error_name == name
    assert str(error).endswith(f" [{name}]")


def test_an_unsigned_name_counts_only_in_a_refusal() -> None:
    assert error_after(403, "refused;error=invalid-header", is_signed=False).error_name == "invalid-header"
    assert error_after(403, "refused;reason=why", is_signed=False).error_name == "service-failed"
    assert error_after(200, "failed conflict;error=deadlock", is_signed=False).error_name == "missing-receipt"


def test_a_service_sends_the_name_apart_from_the_reason() -> None:
    response = wsgi_client(application(lambda: None), routes={}).get("/", headers=signed())
    header = ReceiptsHeader.parse(response.headers["Concordat-Receipts"])
    assert header
    assert header.error_name == "route-not-enabled"
    assert response.text.rstrip() == f"concordat: {header.reason} [route-not-enabled]"


def test_the_text_of_the_application_is_not_a_name() -> None:
    response = handle(lambda: concordat.set_rollback_only("sold out [deadlock]"))
    assert ";reason=sold out [deadlock];error=set-rollback-only" in response.headers["Concordat-Receipts"]


@pytest.mark.parametrize(
    ("raised", "name"),
    [
        (ValueError("concordat: sold out [deadlock]"), "rolled-back-by-code"),
        (concordat.NoTransactionError(Problem("request-ended", "too late")), "request-ended"),
    ],
)
def test_a_nested_function_passes_on_only_the_names_of_the_library(raised: Exception, name: str) -> None:
    def inner() -> None:
        raise raised

    def handler() -> None:
        with suppress(type(raised)):
            concordat.Client([]).run(inner)

    text = handle(handler).text.rstrip()
    assert text.endswith(f" [{name}]")
    assert text.count(f"[{name}]") == 1


class PostgresError(Exception):
    sqlstate = "40001"


@pytest.mark.parametrize(
    ("cause", "name"),
    [
        (PostgresError("concordat: run it again [slow-statement]\nCONTEXT:  function"), "slow-statement"),
        (Exception(1644, "concordat: start the agent [no-agent]"), "no-agent"),
        (PostgresError("sold out [slow-statement]"), "cannot-prepare"),
        (PostgresError("duplicate key\nconcordat: a value [slow-statement]"), "cannot-prepare"),
        (Exception(1644, "sold out [no-agent]"), "cannot-prepare"),
    ],
)
def test_a_database_error_has_a_name_only_if_a_routine_raised_it(cause: Exception, name: str) -> None:
    error = Failure(concordat.RollbackOnlyError, Problem("cannot-prepare", f"it failed: {cause}"), cause).error("id")
    assert error.error_name == name
    assert str(error).count(f"[{name}]") == 1


def test_an_error_keeps_its_name_in_another_process() -> None:
    error = pickle.loads(pickle.dumps(concordat.ConflictError(Problem("deadlock", "try again"), "id")))
    assert (str(error), error.error_name, error.id) == ("try again [deadlock]", "deadlock", "id")
