"""Django on SQLite, which conftest.py configures. This module is also the URLconf."""

from collections.abc import Callable, Iterator
from functools import partial

import pytest
from django.db import connection, connections, transaction
from django.http import HttpRequest, HttpResponse
from django.test import Client, TestCase, override_settings
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from rest_framework.decorators import api_view  # type: ignore[import-untyped]
from support import named, receipts, signed, started

import concordat
import concordat.testing


class Forgiving(MiddlewareMixin):
    def process_exception(self, request: HttpRequest, exception: Exception) -> HttpResponse | None:
        return HttpResponse("sorry") if isinstance(exception, ValueError) else None


def forgive(exception: Exception, context: object) -> HttpResponse:
    return HttpResponse("sorry")


def add(request: HttpRequest) -> HttpResponse:
    insert(2)
    return HttpResponse()


def add_durably(request: HttpRequest) -> HttpResponse:
    with transaction.atomic(durable=True):
        return add(request)


urlpatterns = [
    path("durable/reviewed", add_durably),
    path("durable/other", add_durably),
    path("add", add),
    path("rest", api_view()(lambda request: concordat.after_commit(int) or 1 / 0)),
    path("fail", lambda request: HttpResponse(concordat.after_commit(int) or int("no number"))),
    path("query/<alias>", lambda request, alias: HttpResponse(connections[alias].cursor().execute("SELECT 1"))),
]


def insert(n: int) -> None:
    connection.cursor().execute("INSERT INTO t VALUES (%s)", [n])


def rows() -> list[int]:
    return [n for (n,) in connection.cursor().execute("SELECT n FROM t ORDER BY n")]


@pytest.fixture(scope="module", autouse=True)
def table() -> Iterator[None]:
    connection.cursor().execute("CREATE TABLE t (n int)")
    yield
    assert rows() == []


@pytest.mark.parametrize("url", ["/fail", "/rest"])
def test_an_exception_cannot_be_turned_into_a_success(url: str) -> None:
    response = started(Client()).get(url, headers=signed())
    assert receipts(response) == "failed rollback-only"
    assert b"it raised" in response.content
    assert started(Client()).get(url).content == b"sorry"


def test_the_advice_for_the_default_database_reaches_the_caller_and_works() -> None:
    client = started(Client(raise_request_exception=False, headers=signed()))
    assert b'{"OUTSIDE": True}' in client.get("/query/default").content
    assert client.get("/query/apart").status_code == 200


@concordat.testing.enable(force_retry=True)
def test_test_mode_commits_without_a_test_case() -> None:
    concordat.Client().run(transaction.atomic(lambda: insert(1)))
    assert not connection.connection.in_transaction
    assert connection.cursor().execute("DELETE FROM t").rowcount == 1


@concordat.testing.enable()
def test_a_durable_block_is_advised_to_use_a_job_queue() -> None:
    with pytest.raises(concordat.RollbackOnlyError, match="job-queues"):
        concordat.transaction(transaction.atomic(durable=True)(rows))()


@concordat.testing.enable()
@override_settings(
    CONCORDAT_SERVICE={"incoming": "accept", "routes": {"/durable/reviewed": {"defer_durable_blocks": True}}}
)
@pytest.mark.parametrize("afterwards", [lambda: Client().post("/durable/other"), lambda: add_durably(HttpRequest())])
def test_only_a_reviewed_route_defers_a_durable_block(afterwards: Callable[[], object]) -> None:
    @concordat.transaction
    def work() -> None:
        assert Client().post("/durable/reviewed").status_code == 200
        assert rows() == [2]
        afterwards()

    with pytest.raises(concordat.RollbackOnlyError) as refusal:
        work()
    assert f"test_django.py:{add_durably.__code__.co_firstlineno + 1} " in str(refusal.value)
    assert "outside" not in str(refusal.value)  # the block may store the response for an idempotency key
    assert rows() == []


@concordat.testing.enable()
@override_settings(USE_TZ=False, TIME_ZONE=None)
def test_a_callback_needs_no_time_zone() -> None:
    called: list[bool] = []
    concordat.transaction(lambda: concordat.after_commit(lambda: called.append(True)))()
    assert called


@concordat.testing.enable()
def test_a_task_runs_in_the_transaction_or_after_its_commit() -> None:
    task = pytest.importorskip("django.tasks", reason="tasks need Django 6").task(insert)
    seen_in_run: list[int] = []

    @concordat.transaction
    def work(*, fail: bool) -> None:
        with transaction.atomic():
            task.enqueue(1)
            transaction.on_commit(partial(task.enqueue, 2))
        seen_in_run[:] = rows()
        if fail:
            raise KeyError

    with pytest.raises(KeyError):
        work(fail=True)
    assert rows() == []

    work(fail=False)
    assert seen_in_run == [1]
    assert rows() == [1, 2]
    connection.cursor().execute("DELETE FROM t")


class InTestCase(TestCase):
    @classmethod
    def setUpTestData(cls) -> None:
        insert(1)

    @concordat.testing.enable(force_retry=True)
    def test_a_run_sees_fixtures_and_calls_back_once(self) -> None:
        events: list[object] = []

        @concordat.transaction(max_retries=1)
        def work() -> None:
            with transaction.atomic():
                insert(2)
                transaction.on_commit(lambda: events.append("committed"))
                with transaction.atomic():
                    insert(3)
                    transaction.set_rollback(True)
            events.append(rows())

        work()
        assert events == [[1, 2], [1, 2], "committed"]
        assert rows() == [1, 2]

    @concordat.testing.enable()
    def test_a_failed_run_keeps_the_fixtures(self) -> None:
        @concordat.transaction
        def work() -> None:
            insert(2)
            raise KeyError

        with pytest.raises(KeyError):
            work()
        assert rows() == [1]

    @concordat.testing.enable()
    def test_a_block_of_the_application_is_refused_as_in_production(self) -> None:
        with pytest.raises(concordat.RollbackOnlyError, match="non_atomic_requests"), transaction.atomic():
            concordat.transaction(rows)()

    @concordat.testing.enable(force_retry=True)
    def test_a_view_rolls_back_and_commits_with_the_run_that_calls_it(self) -> None:
        concordat.Client().run(lambda: self.client.post("/add"))
        assert rows() == [1, 2]

    @concordat.testing.enable()
    def test_a_handled_exception_of_a_view_does_not_commit(self) -> None:
        with pytest.raises(concordat.RollbackOnlyError, match=named("test-request-failed")):
            concordat.Client().run(lambda: self.client.post("/fail"))
