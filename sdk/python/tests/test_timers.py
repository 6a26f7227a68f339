"""Tests of the thread that all timers of synchronous code share."""

import threading
import time
from queue import SimpleQueue

import pytest
from support import handle
from test_concurrency import PATIENCE, output_of

from concordat._internal import workers

HOUR = 3600


@pytest.fixture(autouse=True)
def no_earlier_timers() -> None:
    workers._timers.cache_clear()


def expires(seconds: float = 0.01) -> bool:
    expired = threading.Event()
    workers.call_later(seconds, expired.set)
    return expired.wait(PATIENCE)


def test_a_short_timer_does_not_wait_for_a_long_one() -> None:
    cancel = workers.call_later(HOUR, threading.Event().set)
    assert all(expires() for _ in range(3))
    cancel()


def test_a_cancelled_timer_does_not_expire() -> None:
    expired = threading.Event()
    workers.call_later(0.5, expired.set)()
    assert expires(0.6)
    assert not expired.is_set()


def test_a_function_that_blocks_delays_no_other_timer() -> None:
    meeting = threading.Barrier(3, timeout=PATIENCE)
    for _ in range(2):
        workers.call_later(0, lambda: meeting.wait())
    meeting.wait()


def test_a_timer_expires_once_a_thread_can_start_again(monkeypatch: pytest.MonkeyPatch) -> None:
    assert expires()
    refused, start = SimpleQueue[threading.Thread](), threading.Thread.start

    def refuse_once(thread: threading.Thread) -> None:
        if refused.empty():
            refused.put(thread)
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse_once)
    assert expires()
    assert not refused.empty()


def test_a_timer_ignores_a_frozen_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 1e9)
    assert expires()


def test_only_the_first_request_starts_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    handle(int)
    started: list[threading.Thread] = []
    monkeypatch.setattr(threading.Thread, "start", lambda thread: started.append(thread))
    assert handle(int).is_success
    assert not started


@pytest.mark.parametrize("change", ["if os.fork(): os.wait(); os._exit(0)", "gevent.monkey.patch_all(ssl=False)"])
def test_timers_work_after_a_fork_and_after_the_patches_of_gevent(change: str) -> None:
    script = f"""
    import os, threading, time, gevent.monkey
    from concordat._internal import workers

    workers.call_later({HOUR}, print)
    {change}
    expired = threading.Event()
    workers.call_later(0, lambda: (time.sleep(0.01), expired.set()))
    print(expired.wait({PATIENCE}))
    """
    assert output_of(script) == "True\n"


def test_a_native_thread_of_gevent_does_not_strand_timers_and_workers() -> None:
    script = f"""
    import gevent.monkey
    gevent.monkey.patch_all(ssl=False)
    import threading
    from concordat._internal import workers

    def both_run():
        expired, ran = threading.Event(), threading.Event()
        workers.call_later(0, expired.set)
        workers.offer(ran.set, "cluster")
        return expired.wait({PATIENCE}) and ran.wait({PATIENCE})

    print(gevent.get_hub().threadpool.apply(both_run), both_run())
    """
    assert output_of(script) == "True True\n"
