"""Runs the test vectors that are shared by the libraries for all languages."""

import contextlib
import json
from pathlib import Path
from typing import Any

import psycopg
import pymysql  # type: ignore[import-untyped]
import pytest

import concordat
from concordat._internal.branch import sql_error
from concordat._internal.branch.error_table import ERROR_TABLE, Kind, Step, classify
from concordat._internal.branch.mysql import MYSQL
from concordat._internal.branch.postgres import POSTGRES
from concordat._internal.caller.counts import Unreported
from concordat._internal.cluster.credentials import verify_node
from concordat._internal.localtx.sqltext.sqltext import HANDED_OVER_WORDS, PLAIN_WORDS, analyze, only_reads
from concordat._internal.localtx.sqltext.token import tokenize
from concordat._internal.wire.failure import conflict
from concordat._internal.wire.problem import routine_error_name
from concordat._internal.wire.signing import load_keys, verify_request

TESTDATA = Path(__file__).parents[2] / "testdata"
HEADERS = json.loads((TESTDATA / "headers.json").read_text())
IDENTITIES = json.loads((TESTDATA / "identities.json").read_text())
STATEMENTS = json.loads((TESTDATA / "statements.json").read_text())["cases"]
ACCESSES = json.loads((TESTDATA / "accesses.json").read_text())["cases"]
PLAIN_READS = json.loads((TESTDATA / "plain-reads.json").read_text())
HANDED_OVER_READS = json.loads((TESTDATA / "handed-over-reads.json").read_text())
ERRORS = json.loads((TESTDATA / "database-errors.json").read_text())["errors"]
REPORTS = json.loads((TESTDATA / "reports.json").read_text())
VARIABLES = json.loads((TESTDATA / "variables.json").read_text())["cases"]


@pytest.mark.parametrize("as_options", [False, True])
@pytest.mark.parametrize("case", VARIABLES, ids=lambda case: case["name"])
def test_variables(case: dict[str, Any], as_options: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = dict.fromkeys(VARIABLES[0]["variables"], "") | case["variables"]
    monkeypatch.chdir(tmp_path)
    for file in {"credentials", "ca"} & case.keys():
        Path(case[file]).touch()

    options = {}
    if as_options:
        keys = variables["CONCORDAT_SIGNING_KEYS"]
        options = {
            "nodes": variables["CONCORDAT_HTTP_NODES"].split(","),
            "token": variables["CONCORDAT_TOKEN"],
            "credentials": case.get("credentials"),
            "ca": case.get("ca"),
            "signing_keys": keys.split(",") if keys.strip() else [],
        }
    else:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    if "error" in case:
        with pytest.raises(ValueError, match=case["error"]) as raised:
            concordat.Client(**options)
        assert "hunter2" not in str(raised.value)
        return

    client = concordat.Client(**options)
    node = client._cluster.nodes[0]
    assert [node.url for node in client._cluster.nodes] == case["nodes"]
    assert node._authorization == (f"Bearer {case['token']}" if "token" in case else None)
    assert (node._credentials or None, node._ca or None) == (case.get("credentials"), case.get("ca"))
    assert client._keys == case.get("keys", [])


@pytest.mark.parametrize("case", REPORTS["counts"], ids=lambda case: case["name"])
def test_counts_are_bounded_and_taken_once(case: dict[str, Any]) -> None:
    unreported = Unreported()
    counts = getattr(unreported, case["field"])
    for entry in case["add"]:
        counts.add(entry["name"], entry["count"])
    for i in range(case["further"]):
        counts.add(f"name{i}")

    got = {entry["name"]: entry["count"] for entry in unreported.take()[case["field"]]}
    assert len(got) == case["entries"]
    assert got.items() >= case["want"].items()
    assert unreported.take() == {}


@pytest.mark.parametrize("case", REPORTS["conflicts"], ids=lambda case: case["conflict"])
def test_conflict(case: dict[str, Any]) -> None:
    failure = conflict(case["conflict"], "")
    assert (failure.problem.name, failure.reported_kind) == (case["error"], case["failure"])


@pytest.mark.parametrize("case", REPORTS["sql"], ids=lambda case: case["name"])
def test_invalid_sql(case: dict[str, Any]) -> None:
    if "number" not in case:
        assert sql_error.is_invalid_sql(psycopg.errors.lookup(case["state"])()) == case["invalid"]
        return

    error = pymysql.OperationalError(case["number"], case["name"])
    assert sql_error.is_invalid_sql(error) == case["invalid"]  # as from a driver that hides the SQLSTATE
    vars(error)["sqlstate"] = case["state"]
    assert sql_error.is_invalid_sql(error) == case["invalid"]


def error_of(case: dict[str, Any]) -> Exception:
    """Return the error of a row. One of MySQL has no SQLSTATE, because some drivers hide that."""
    message = case.get("message", case["name"])
    if "number" in case:
        error: Exception = pymysql.OperationalError(case["number"], message)
    else:
        error = type("Error", (psycopg.Error,), {"sqlstate": case["state"]})(message)
    return error


def test_error_table() -> None:
    steps: list[Step] = ["begin", "statement", "prepare"]
    unused = set(ERROR_TABLE)
    for case in ERRORS:
        for step in [case["step"]] if "step" in case else steps:
            row = classify(error_of(case), step)
            unused.discard(row)
            assert row.kind == case.get("kind", ""), case
            if "error" in case:
                assert (routine_error_name(error_of(case)) or row.name) == case["error"]
    assert not unused


@pytest.mark.parametrize("case", ERRORS, ids=lambda case: case["name"])
def test_class_of_error(case: dict[str, Any]) -> None:
    error = error_of(case)
    code = sql_error.error_code(error)
    row = classify(error, "statement")
    assert (row.conflict or "other" if row.kind is Kind.CONFLICT else None) == case.get("conflict")
    assert sql_error.is_disconnection(error) == ("disconnects" in case)
    assert sql_error.can_follow_commit(error) == ("ambiguous" in case)
    assert (code in sql_error.REPORTS_ROLLBACK) == ("rollback" in case)


@pytest.mark.parametrize("uri", IDENTITIES["nodes"] + IDENTITIES["others"] + IDENTITIES["unrelated"])
def test_identity(uri: str) -> None:
    rejected = pytest.raises(ConnectionError, match="not a node")
    with rejected if uri in IDENTITIES["others"] else contextlib.nullcontext():
        verify_node(uri, None)


@pytest.mark.parametrize("case", HEADERS["requests"], ids=lambda case: case["name"])
def test_request(case: dict[str, Any]) -> None:
    if case["valid"]:
        header, _ = verify_request(case["method"], case["header"], HEADERS["keys"], case["now"])
        assert case["header"].startswith(f"{header.id}:{header.run};timeout={header.timeout_ms};")
        assert "waits" not in case or (header.waits, header.began_ms) == (case["waits"], case["began"])
    else:
        with pytest.raises(ValueError, match="Concordat-Transaction"):
            verify_request(case["method"], case["header"], HEADERS["keys"], case["now"])


@pytest.mark.parametrize("case", HEADERS["responses"], ids=lambda case: case["name"])
def test_response(case: dict[str, Any]) -> None:
    _, signature = verify_request("POST", case["request"], HEADERS["keys"], HEADERS["requests"][0]["now"])
    assert signature.verify_response(case["header"]) == (case["header"].rpartition(";")[0] if case["valid"] else None)


def test_a_short_key_is_an_error() -> None:
    with pytest.raises(ValueError, match="32"):
        load_keys(["x" * 32, "x" * 31])


@pytest.mark.parametrize("case", STATEMENTS, ids=lambda case: case["sql"])
def test_statement(case: dict[str, Any]) -> None:
    for database in case["on"]:
        dialect = POSTGRES if database == "postgres" else MYSQL
        assert analyze(case["sql"], dialect).needs_mode == ("mode" in case)
        statement = analyze(case["sql"], dialect, mode=case.get("mode"))
        refused = statement.traits & {"control", "notify", "session-lock"}
        assert (refused or statement.traits) == set(case["traits"])
        if not refused:
            assert (statement.local, statement.session) == (case.get("local", []), case.get("session", []))


@pytest.mark.parametrize("case", ACCESSES, ids=lambda case: case["sql"])
def test_accesses(case: dict[str, Any]) -> None:
    assert analyze(case["sql"], MYSQL).accesses == case["accesses"]


@pytest.mark.parametrize("sql", ["SET LOCAL lock_timeout = %s", "SELECT set_config('lock_timeout', %s, true)"])
@pytest.mark.parametrize(("value", "trait"), [(0, "default-wait"), ("0", "default-wait"), ("3s", "own-wait")])
def test_a_parameter_gives_the_lock_timeout(sql: str, value: object, trait: str) -> None:
    assert analyze(sql, POSTGRES, [value]).traits == {trait}


def test_the_words_of_plain_reads() -> None:
    assert set(PLAIN_READS["words"]) == PLAIN_WORDS


@pytest.mark.parametrize("sql", PLAIN_READS["plain"] + PLAIN_READS["other"])
def test_plain_read(sql: str) -> None:
    assert analyze(sql, POSTGRES).is_plain_read == (sql in PLAIN_READS["plain"])


@pytest.mark.parametrize(
    ("sql", "parameters"),
    [
        ("SELECT '%%', %s, set_config(%s, 'a', %s)", [1, "app.tenant", True]),
        ("SELECT set_config(%(name)s::VARCHAR, 'a', %(local)s)", {"name": "app.tenant", "local": True}),
        ("SELECT set_config($2::VARCHAR, 'a', $1)", (True, "app.tenant")),
    ],
)
def test_parameters_give_the_name_and_scope_of_a_setting(sql: str, parameters: object) -> None:
    assert analyze(sql, POSTGRES, parameters).local == ["app.tenant"]
    assert analyze(sql, POSTGRES).local == ["?"]


def test_the_name_of_a_setting_cannot_inject_sql() -> None:
    assert analyze("SELECT set_config(%s, 'a', true)", POSTGRES, ["a'); DROP TABLE t; --"]).local == ["?"]


@pytest.mark.parametrize("command", ["SAVEPOINT", "RELEASE SAVEPOINT", "ROLLBACK TO", "ROLLBACK TO SAVEPOINT"])
def test_a_savepoint_command_is_emulated_only_if_its_text_shows_the_name(command: str) -> None:
    for name in "%s", "%(name)s", "sp_%s", '"sp_%s"':
        statement = analyze(f"{command} {name}", POSTGRES)
        assert (statement.savepoint, statement.traits) == (None, {"untracked-savepoint"})

    statement = analyze(f'{command} "sp 1"; -- 100%', POSTGRES)
    assert (statement.savepoint, statement.traits) == ((command.split()[0].lower(), "sp 1"), set())


@pytest.mark.parametrize(
    ("template", "item"),
    [
        ("SELECT a, {} b FROM t", '"t"."c" AS t0_r1, t.c,'),
        ("UPDATE t SET a = CASE {} WHEN (b) THEN 0 END", """WHEN ("t"."id" = %s) THEN 'x'"""),
        ("INSERT INTO t VALUES {} (0)", "(1, lower('it''s')),"),
    ],
)
def test_a_long_statement_needs_few_tokens(template: str, item: str) -> None:
    assert len(tokenize(template.format(" ".join([item] * 1000)), True, "")) < 30


@pytest.mark.parametrize(
    "template",
    [
        "SELECT a, t.b, t.c, {}, t.d, t.e, f",
        "SELECT a, t.b, t.c, pg_catalog.{}, t.d, t.e, f",
        "SELECT CASE WHEN (t.a = 1) THEN 1 WHEN (t.a = 2) THEN {} WHEN (t.a = 3) THEN 3 WHEN (b) THEN 4 END",
    ],
)
def test_a_run_hides_no_call(template: str) -> None:
    assert analyze(template.format("pg_notify('a', 'b')"), POSTGRES).traits == {"notify"}


def test_similar_rows_hide_no_setting() -> None:
    rows = ", ".join(f"(set_config('app.{name}', '', true))" for name in "abcd")
    assert analyze(f"VALUES {rows}", POSTGRES).local == ["app.a", "app.b", "app.c", "app.d"]


@pytest.mark.parametrize("postgres", [True, False])
def test_handed_over_reads(postgres: bool) -> None:
    assert sorted(HANDED_OVER_WORDS - PLAIN_WORDS) == HANDED_OVER_READS["words"]
    assert [sql for sql in HANDED_OVER_READS["allowed"] if not only_reads(sql, postgres)] == []
    assert [sql for sql in HANDED_OVER_READS["refused"] if only_reads(sql, postgres)] == []
