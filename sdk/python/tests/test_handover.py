"""Tests of the rule for handed-over work that need no database. test/sdk/apps/python/guards has the others."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import handle, named, receipts

import concordat
import concordat.testing
from concordat._internal.localtx.sqltext.sqltext import only_reads


def hand_over(work: Callable[[], object]) -> None:
    with ThreadPoolExecutor() as executor:
        executor.submit(work)


@pytest.mark.parametrize(
    "work",
    [
        lambda: asyncio.run(concordat.Client().arun(lambda: asyncio.sleep(0))),
        lambda: concordat.Client().submit({"shop": 1}),
    ],
)
@concordat.testing.enable()
def test_a_task_cannot_start_a_transaction(work: Callable[[], object]) -> None:
    with pytest.raises(concordat.RollbackOnlyError, match=named("context-lost")):
        concordat.transaction(hand_over)(work)


def test_a_handler_that_loses_the_context_fails_its_request() -> None:
    assert receipts(handle(lambda: hand_over(lambda: concordat.after_commit(int)))) == "failed rollback-only"


@pytest.mark.parametrize(
    ("sql", "is_allowed"),
    [
        ("SELECT count(*), 'debit(1)' FROM t WHERE a IN (1, 2)", True),
        ("WITH a AS (SELECT 1) SELECT * FROM a", True),
        ("", True),
        ("BEGIN; SAVEPOINT a; ROLLBACK TO SAVEPOINT a; RELEASE SAVEPOINT a; COMMIT", True),
        ("SET search_path = global; SHOW search_path", True),
        ("SELECT set_config('app.tenant', 'a', false)", True),
        ("SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL;", True),  # asyncpg's pool sends this
        ("SELECT debit(1)", False),
        ("SELECT app.version()", False),
        ("SELECT nextval('s')", False),
        ("SELECT NEXT VALUE FOR s", False),
        ("SELECT pg_advisory_lock(1)", False),
        ("SELECT * FROM t FOR NO KEY UPDATE", False),
        ("SELECT * FROM t LOCK IN SHARE MODE", False),
        ("SELECT * INTO u FROM t", False),
        ("WITH a AS (DELETE FROM t RETURNING 1) SELECT * FROM a", False),
        ("SELECT 1; DELETE FROM t", False),
        ("SET @a = debit(1)", False),
        ("SET @a = 1, @@global.read_only = 1", False),
        ("SET STATEMENT max_statement_time = 1 FOR DELETE FROM t", False),
        ("BEGIN NOT ATOMIC DELETE FROM t; END", False),
        ("COMMIT PREPARED 'a'", False),
        ("EXPLAIN ANALYZE DELETE FROM t", False),
        ("LOCK TABLE t", False),
        ("NOTIFY jobs", False),
    ],
)
@pytest.mark.parametrize("postgres", [True, False])
def test_which_statements_only_read(sql: str, is_allowed: bool, postgres: bool) -> None:
    assert only_reads(sql, postgres) == is_allowed
