"""Tests of the reconnection of mysqlclient, which has no wheel. test/sdk checks the other drivers against a server."""

from types import SimpleNamespace

import pytest

from concordat._internal.branch.reconnect import pin_session


class Mysqlclient:
    """Fails one statement, and then goes on, as the driver does in a new session after ``ping(True)``."""

    ping = store_result = print

    def __init__(self, code: int) -> None:
        self.errors = [OSError(code, "the statement has failed")]
        self.sent: list[str] = []

    def thread_id(self) -> int:
        return 1

    def query(self, sql: str) -> None:
        if self.errors:
            raise self.errors.pop()
        self.sent.append(sql)


def test_nothing_is_sent_after_a_lost_session_until_the_branch_ends() -> None:
    driver = Mysqlclient(2013)
    unpin = pin_session(SimpleNamespace(thread_id=driver.thread_id))  # a tracer's proxy
    for sql in "first", "second":
        with pytest.raises(OSError, match="2013"):
            driver.query(sql)

    unpin()
    driver.query("third")
    assert driver.sent == ["third"]


def test_a_branch_goes_on_after_another_error() -> None:
    driver = Mysqlclient(1062)
    pin_session(driver)
    with pytest.raises(OSError, match="1062"):
        driver.query("first")

    driver.query("second")
    assert driver.sent == ["second"]
