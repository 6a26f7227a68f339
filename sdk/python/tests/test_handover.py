"""Tests of the rule for handed-over work that need no database. test/sdk/apps/python/guards has the others."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import handle, named, receipts

import concordat
import concordat.testing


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
