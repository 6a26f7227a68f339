"""A handler that is correct under a mutex stays correct: its check waits for the previous request's branch."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing

import django.db
import pymysql
import pytest
from database import INSERT, IS_POSTGRES, LOGIN, OPTIONS, PARTICIPANT, POOL, TABLE, new_engine, take_rows, url
from django.conf import settings
from sqlalchemy import Engine, NullPool, func, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import concordat
import concordat.sqlalchemy
from concordat._internal.branch.lock_probe import LockProbe
from concordat._internal.localtx import ordinary_waits
from concordat.adapters import Service

pymysql.install_as_MySQLdb()
settings.configure(
    INSTALLED_APPS=["concordat.django"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends." + ("postgresql" if IS_POSTGRES else "mysql"),
            "NAME": POOL["database"],
            **{name.upper(): LOGIN[name] for name in ("user", "password", "host", "port")},
            "OPTIONS": OPTIONS,
            "CONCORDAT": {"PARTICIPANT": PARTICIPANT},
        }
    },
)
django.setup()

DRIVERS = ["psycopg", "psycopg2"] if IS_POSTGRES else ["pymysql"]
ASYNC_DRIVERS = ["psycopg_async", "asyncpg"] if IS_POSTGRES else ["aiomysql", "asyncmy"]
transaction = concordat.transaction(timeout=60, deadline=90)
observer = new_engine()

# Uses the coupon if it is unused, and then calls its second argument. The first says whether to use a transaction.
type Redeem = Callable[[bool, Callable[[], object]], None]


class Base(DeclarativeBase):
    pass


class Use(Base):
    __tablename__ = TABLE
    n: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


class DjangoUse(django.db.models.Model):
    n = django.db.models.IntegerField(primary_key=True)

    class Meta:
        app_label, db_table = "coupons", TABLE


def use_once(session: Session) -> None:
    if not session.scalar(select(func.count()).where(Use.n == 1, text("'a%' <> ''"))):
        session.add(Use(n=1))
    session.commit()


def blocking(handler: Callable[[], None]) -> Redeem:
    def redeem(is_transactional: bool, then: Callable[[], object]) -> None:
        def work() -> None:
            handler()
            then()

        with Service().ordinary("POST", "/"), closing(django.db.connection):
            (transaction(work) if is_transactional else work)()

    return redeem


def with_sqlalchemy(driver: str) -> Redeem:
    engine = concordat.sqlalchemy.wrap(new_engine(driver), participant=PARTICIPANT)

    def handler() -> None:
        with Session(engine) as session:
            use_once(session)

    return blocking(handler)


def with_asyncio(driver: str) -> Redeem:
    engine = concordat.sqlalchemy.wrap(create_async_engine(url(driver), poolclass=NullPool), participant=PARTICIPANT)

    def redeem(is_transactional: bool, then: Callable[[], object]) -> None:
        async def work() -> None:
            async with AsyncSession(engine) as session:
                await session.run_sync(use_once)
            then()

        with Service().ordinary("POST", "/"):
            asyncio.run((transaction(work) if is_transactional else work)())

    return redeem


def with_django(is_atomic: bool) -> Redeem:
    def handler() -> None:
        if not DjangoUse.objects.filter(n__in=[1, 2]).exists():
            DjangoUse.objects.create(n=1)

    return blocking(django.db.transaction.atomic(handler) if is_atomic else handler)


@pytest.fixture
def is_waiting(monkeypatch: pytest.MonkeyPatch) -> Callable[[], bool]:
    monkeypatch.setattr(ordinary_waits, "MAX_WAIT", 30)  # the machine may be busy
    met_lock, is_locked = threading.Event(), LockProbe._is_locked

    def probe(self: LockProbe) -> bool:
        if result := is_locked(self):
            met_lock.set()
        return result

    def is_sleeping() -> bool:
        sessions = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE :call"
        with concordat.outside(), observer.connect() as connection:
            return bool(connection.scalar(text(sessions), {"call": "%await_writers%"}))

    monkeypatch.setattr(LockProbe, "_is_locked", probe)
    return is_sleeping if IS_POSTGRES else met_lock.is_set


@pytest.mark.parametrize("is_second_transactional", [True, False])
@pytest.mark.parametrize(
    ("stack", "variant"),
    [
        *((with_sqlalchemy, driver) for driver in DRIVERS),
        *((with_asyncio, driver) for driver in ASYNC_DRIVERS),
        *((with_django, is_atomic) for is_atomic in (False, True)),
    ],
)
def test_a_coupon_is_used_once(
    stack: Callable[..., Redeem], variant: object, is_second_transactional: bool, is_waiting: Callable[[], bool]
) -> None:
    redeem, pool = stack(variant), ThreadPoolExecutor(1)
    second: list[Future[None]] = []

    def pass_mutex_on() -> None:
        with concordat.outside():
            second.append(pool.submit(redeem, is_second_transactional, int))
        while not (second[0].done() or is_waiting()):
            threading.Event().wait(0.01)

    redeem(True, pass_mutex_on)
    second[0].result()
    assert take_rows() == 1


@pytest.fixture
def deciding_engine() -> Iterator[Engine]:
    engine = concordat.sqlalchemy.wrap(new_engine(), participant=PARTICIPANT)
    with Session(engine) as session:
        transaction(use_once)(session)
    take_rows()
    with Service().ordinary("POST", "/"):
        yield engine


def test_an_ordinary_wait_keeps_work_that_the_orm_has_not_seen(deciding_engine: Engine) -> None:
    with Session(deciding_engine) as session:
        session.connection().connection.cursor().execute(INSERT.replace("(1)", "(2)"))
        use_once(session)
    assert take_rows() == 2


def test_an_ordinary_wait_keeps_a_savepoint(deciding_engine: Engine) -> None:
    with Session(deciding_engine) as session, session.begin(), session.begin_nested():
        session.scalar(select(func.count()).where(Use.n == 1, text("'a%' <> ''")))
        session.add(Use(n=1))
    assert take_rows() == 1
