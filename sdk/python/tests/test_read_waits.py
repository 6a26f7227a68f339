"""Which reads wait for undecided branches. test/sdk checks the effects in real databases."""

import json
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support import named
from test_postgres import WRITE, Call, Server, ServerError

import concordat
import concordat.testing
from concordat._internal.adapters.dbapi import Connection
from concordat._internal.adapters.ordinary import note_ordinary
from concordat._internal.branch.await_writers import await_writers
from concordat._internal.branch.mysql import MYSQL
from concordat._internal.branch.postgres import POSTGRES
from concordat._internal.branch.stored_code import StoredCode
from concordat._internal.localtx.deciding_reads import MAX_SHAPES, MAX_TARGETS, WARM_UP, DecidingReads
from concordat._internal.localtx.sqltext.sqltext import MYSQL_PLAIN_WORDS, analyze
from concordat._internal.localtx.sqltext.stored_code import accesses_with
from concordat._internal.localtx.sqltext.tables import locking_form, shape_of
from concordat.adapters import IncomingRequest, Service

TESTDATA = Path(__file__).parents[2] / "testdata"
VECTORS = json.loads((TESTDATA / "read-waits.json").read_text())
DIALECTS = {"postgres": POSTGRES, "mysql": MYSQL}
CHECK, OTHER = "SELECT n FROM t", "SELECT n FROM u"


def on_each(section: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("case", "on"), [(case, on) for case in VECTORS[section] for on in case["on"]])


@on_each("targets")
def test_targets(case: dict[str, Any], on: str) -> None:
    targets = analyze(case["sql"], DIALECTS[on]).targets
    assert (list(targets), list(targets.values())) == (case["targets"], case["tables"])


@on_each("names")
def test_names(case: dict[str, Any], on: str) -> None:
    read = analyze(case["sql"], DIALECTS[on]).read
    if not read:  # in MySQL, a query without a table
        assert (on, case["from"]) == ("mysql", False)
        return
    assert read.has_from == case["from"]
    assert read.names.intersection(case["names"] + case["others"]) == set(case["names"])


@pytest.mark.parametrize("on", DIALECTS)
def test_shapes(on: str) -> None:
    groups = [
        {shape_of(sql, on == "postgres") for sql in case["sql"]} for case in VECTORS["shapes"] if on in case["on"]
    ]
    assert [len(group) for group in groups] == [1] * len(groups)
    assert len(set().union(*groups)) == len(groups)


@pytest.mark.parametrize("item", ["%s", "%(id_{})s::INTEGER", "${}::VARCHAR(20)", "${}::TIMESTAMP WITH TIME ZONE"])
def test_the_lists_of_the_drivers_have_one_shape(item: str) -> None:
    lists = (", ".join(item.format(i + 1) for i in range(length)) for length in (1, 2, 9))
    assert len({shape_of(f"SELECT a FROM t WHERE id IN ({values})", postgres=True) for values in lists}) == 1


@pytest.mark.parametrize("sql", VECTORS["mysql_plain"] + VECTORS["mysql_other"])
def test_plain_reads_in_mysql(sql: str) -> None:
    assert bool(analyze(sql, MYSQL).read) == (sql in VECTORS["mysql_plain"])


def test_the_words_of_plain_reads_in_mysql() -> None:
    assert set(json.loads((TESTDATA / "plain-reads.json").read_text())["mysql_words"]) == MYSQL_PLAIN_WORDS


@pytest.mark.parametrize("case", VECTORS["locking"])
def test_locking_form(case: dict[str, str]) -> None:
    assert locking_form(case["sql"], "CLAUSE") == case["locking"]


@pytest.mark.parametrize("case", VECTORS["stored_code"])
def test_stored_code(case: dict[str, Any]) -> None:
    assert accesses_with(StoredCode(**VECTORS["patterns"]), analyze(case["sql"], MYSQL)) == case["accesses"]


def waits_of(server: Server, *statements: str, method: str = "POST", read_waits: bool = True) -> int:
    """Send a request, and return the number of its reads that have waited."""
    server.sent.clear()
    Call(Service(incoming="accept", read_waits=read_waits), server, method=method).send(*statements).incoming.end(200)
    return server.routines().count("await_writers")


def test_after_the_warm_up_only_a_deciding_read_waits() -> None:
    server = Server()
    assert waits_of(server, *[CHECK, OTHER, "SELECT 1"] * WARM_UP) == 2 * WARM_UP
    assert waits_of(server, CHECK, OTHER, WRITE) == 0
    assert (waits_of(server, CHECK), waits_of(server, OTHER), waits_of(server, CHECK + " FOR UPDATE")) == (1, 0, 0)
    assert waits_of(server, CHECK, read_waits=False) == 0
    assert waits_of(server, *[CHECK] * (WARM_UP + 1), method="GET") == WARM_UP


def test_only_a_write_to_the_table_of_a_stale_read_is_a_conflict() -> None:
    server = Server()
    server.undecided = [("other:run:q", "T")]
    call = Call(Service(incoming="accept"), server).send(CHECK, "UPDATE u SET n = 1")
    with pytest.raises(concordat.ConflictError, match=named("stale-read")):
        call.send(WRITE)
    assert WRITE not in server.sent
    call.incoming.end(200)


def test_the_memory_is_bounded() -> None:
    memory = DecidingReads()
    for i in range(MAX_TARGETS + 1):
        memory.learn((0, False), f"t{i}", f"t{i}")
    assert len(memory.targets((0, False))) == MAX_TARGETS
    for shape in range(MAX_SHAPES):
        memory.count_run((shape + 1, False))
    assert not memory.targets((0, False))
    memory.abandon(map(str, range(300)))
    assert memory.abandoned == tuple(map(str, range(44, 300)))
    assert (memory.without_abandoned({"50", "new"}), memory.abandoned) == ({"new"}, ("50",))


@pytest.mark.parametrize(
    ("read", "parameters", "sent"),
    [
        ("SELECT '%%', %s, %b", (1, b"a"), ["SELECT '%', $1, $2", 1, b"a"]),
        ("SELECT %(b)s, %(a)s, %(b)s", {"a": 1, "b": 2, "c": 3}, ["SELECT $1, $2, $1", 2, 1]),
        ("SELECT '%%'", None, ["SELECT '%%'"]),
        ("SELECT %s", iter([1]), [None]),
    ],
)
def test_the_routine_gets_the_servers_placeholders(read: str, parameters: object, sent: list[object]) -> None:
    server = Server()
    await_writers(server, read, parameters, ["t"], 1)
    assert server.parameters == [[*sent, ["t"], []]]


class OrdinaryServer(Server):
    """A pool that knows CHECK as a deciding read."""

    def __init__(self, in_transaction: bool = False) -> None:
        super().__init__()
        self.info = SimpleNamespace(transaction_status=2 if in_transaction else 0)
        self.error = ""
        waits_of(self, CHECK, WRITE)

    def execute(self, sql: str, parameters: object = None) -> None:
        super().execute(sql, parameters)
        if self.error and "await_writers" in sql:
            raise ServerError(self.error)

    def before(self, sql: str) -> list[str]:
        """Return what the library sends before a statement outside any transaction."""
        self.sent.clear()
        if request := note_ordinary(POSTGRES, sql, lambda: self):
            request.before(self, self, None, sql, None)
        return self.sent


def test_an_ordinary_request_waits_only_before_a_deciding_read() -> None:
    server, service = OrdinaryServer(), Service(routes={"/off": {"incoming": "accept", "read_waits": False}})
    assert not server.before(CHECK)
    for method, path in ("GET", "/"), ("HEAD", "/"), ("POST", "/off"):
        with service.ordinary(method, path):
            assert not server.before(CHECK)

    with service.ordinary("POST", "/"):
        assert server.before(CHECK)
        assert not server.before(OTHER)
        with concordat.outside():
            assert not server.before(CHECK)


def test_an_ordinary_request_does_not_wait_for_a_branch_twice() -> None:
    server = OrdinaryServer()
    server.undecided = [("stuck", "t")]
    for skipped in [], ["stuck"]:
        with Service().ordinary("POST", "/"):
            server.before(CHECK)
        assert server.parameters[-1] == [CHECK, ["t"], skipped]


@pytest.mark.parametrize(("error", "waits_again"), [("57014", True), ("42883", False)])
def test_an_error_of_an_ordinary_wait_is_undone(error: str, waits_again: bool) -> None:
    server = OrdinaryServer(in_transaction=True)
    server.error = error
    with Service().ordinary("POST", "/"):
        assert server.before(CHECK)[2:] == ["ROLLBACK TO SAVEPOINT concordat_wait", "RELEASE SAVEPOINT concordat_wait"]
        assert bool(server.before(CHECK)) == waits_again


class MySQLServer(Server):
    """A fake whose sessions are at REPEATABLE READ."""

    def __init__(self) -> None:
        super().__init__()
        self.dialect = MYSQL

    def fetchall(self) -> list[tuple[object, ...]]:
        return [("REPEATABLE-READ",)]


@pytest.mark.parametrize(("first", "is_refused"), [(CHECK, False), (WRITE, True)])
def test_a_survey_refuses_a_second_snapshot_where_mysql_would(
    first: str, is_refused: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CONCORDAT_SURVEY", str(tmp_path / "records"))
    server = MySQLServer()
    with concordat.testing.enable():
        incoming = Service().begin("POST", "/", None)
        assert isinstance(incoming, IncomingRequest)
        request = incoming._request
        with incoming.context(), suppress(concordat.RollbackOnlyError):
            connection = Connection(request, request.join(server, server.lease), autocommit=False)
            for sql in first, CHECK:
                connection.execute(sql)
                connection.commit()
        incoming.end(200)
    assert ("earlier one, and miss" in (tmp_path / "records").read_text()) == is_refused


def test_an_ordinary_read_in_a_pipeline_does_not_wait() -> None:
    server = OrdinaryServer()
    vars(server)["pgconn"] = SimpleNamespace(pipeline_status=1)
    with Service().ordinary("POST", "/"):
        assert not server.before(CHECK)
