"""Tests of which SQLAlchemy behavior a wrapped engine preserves, and which it rejects."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship
from sqlalchemy.orm.attributes import flag_modified
from support import handle, named, signed

import concordat.sqlalchemy
import concordat.testing
from concordat._internal.request.context import current


def test_an_engine_stays_wrapped_after_dispose() -> None:
    engine = sqlalchemy.create_engine("postgresql+psycopg://", pool_timeout=7)
    concordat.sqlalchemy.wrap(engine, strict=True).dispose()
    assert isinstance(engine.pool, sqlalchemy.QueuePool)
    assert engine.pool.timeout() == 7
    with pytest.raises(concordat.NoTransactionError):
        engine.execution_options(isolation_level="AUTOCOMMIT").connect()


def test_a_participant_cannot_inject_sql() -> None:
    with pytest.raises(ValueError, match="participant"):
        concordat.sqlalchemy.wrap(sqlalchemy.create_engine("postgresql+psycopg://"), participant="a'b")


def test_an_engine_of_test_mode_is_refused_in_a_real_transaction() -> None:
    with concordat.testing.enable():
        engine = concordat.sqlalchemy.wrap(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool))
    engine.connect().close()
    assert "sqlite+pysqlite cannot take part: use PostgreSQL" in handle(engine.connect).text


def test_a_missing_private_part_is_an_error_at_the_start() -> None:
    engine = sqlalchemy.create_engine("postgresql+psycopg://")
    del vars(engine.pool)["_timeout"]
    with pytest.raises(RuntimeError, match=named("unsupported-framework")):
        concordat.sqlalchemy.wrap(engine)


def test_a_service_that_wraps_no_engine_commits_nothing_alone() -> None:
    environ = {"REQUEST_METHOD": "GET", "HTTP_CONCORDAT_TRANSACTION": signed()["Concordat-Transaction"]}
    program = f"""
import concordat.wsgi, sqlalchemy
engine = sqlalchemy.create_engine("sqlite://")
app = concordat.wsgi.Middleware(lambda *_: engine.connect().exec_driver_sql("SELECT 1"), incoming="accept")
print(*app({environ}, print))
"""
    output = subprocess.check_output(
        [sys.executable, "-c", program], cwd=Path(concordat.__file__).parents[1], text=True
    )
    assert "failed rollback-only" in output
    assert "concordat.sqlalchemy.wrap" in output


def test_an_asyncio_engine_is_refused_in_a_blocking_request() -> None:
    engine = concordat.sqlalchemy.wrap(create_async_engine("postgresql+asyncpg://"))
    assert "ASGI middleware" in handle(lambda: asyncio.run(engine.connect().start())).text


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


class Shop:
    """An application that collects new orders on its session, and announces them after the commit."""

    def __init__(self, directory: Path, delay: bool | None = True) -> None:
        engine = sqlalchemy.create_engine(f"sqlite:///{directory}/shop", poolclass=sqlalchemy.NullPool)
        Base.metadata.create_all(engine)
        self.session = Session(concordat.sqlalchemy.wrap(engine, delay_commit_listeners=delay))
        self.announced: list[int] = []

        @sqlalchemy.event.listens_for(self.session, "after_commit")
        def announce(session: Session) -> None:
            self.announced += [order.id for order in session.info.pop("orders", [])]

    def order(self, *ids: int) -> list[int]:
        for id in ids:
            with self.session, self.session.begin():
                self.session.add(order := Order(id=id))
                self.session.info.setdefault("orders", []).append(order)
        return list(self.announced)


@concordat.testing.enable(force_retry=True)
def test_a_commit_listener_waits_for_the_global_commit_and_hears_nothing_of_a_failed_run(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    assert concordat.Client().run(lambda: shop.order(7)).value == []
    assert shop.announced == [7]
    assert shop.order(8) == [7, 8]


@concordat.testing.enable()
def test_a_deletion_that_is_not_flushed_forbids_the_commit(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    shop.order(7)
    with pytest.raises(concordat.RollbackOnlyError):
        concordat.Client().run(lambda: shop.session.delete(shop.session.get(Order, 7)))
    shop.session.close()


@pytest.mark.parametrize("in_service", [False, True])
@concordat.testing.enable()
def test_a_commit_listener_gets_a_session_of_the_applications_class(in_service: bool, tmp_path: Path) -> None:
    class TenantSession(Session):
        def __init__(self, tenant: str) -> None:
            super().__init__(shop.session.bind)
            self.tenant = tenant

        def summary(self) -> str:
            return f"{self.tenant}: {len(self.info['orders'])}"

    shop, heard = Shop(tmp_path), []
    shop.session = TenantSession("acme")
    sqlalchemy.event.listen(shop.session, "after_commit", lambda session: heard.append(session.summary()))

    @concordat.transaction
    def order() -> None:
        if in_service and (request := current()):  # a service responds before the listeners run
            concordat.after_commit(lambda: [hook() for hook in request.after_response])
        shop.order(7)

    order()
    assert heard == ["acme: 1"]


@concordat.testing.enable()
def test_data_for_a_commit_listener_that_changes_after_the_commit_is_refused(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    with pytest.raises(concordat.RollbackOnlyError, match="delay_commit_listeners=False"):
        concordat.transaction(shop.order)(1, 2)
    assert shop.order(3) == [3]
    assert concordat.transaction(Shop(tmp_path, delay=False).order)(1, 2) == [1, 2]


@concordat.testing.enable()
def test_a_commit_listener_is_refused_unless_the_application_says_when_it_runs(tmp_path: Path) -> None:
    shop = Shop(tmp_path, delay=None)
    with pytest.raises(concordat.RollbackOnlyError, match=r"concordat\.after_commit.*delay_commit_listeners=True"):
        concordat.transaction(shop.order)(1)
    assert shop.order(1) == [1]


@pytest.mark.parametrize("delay", [None, True])
@concordat.testing.enable()
def test_a_second_session_on_the_connection_does_not_hide_a_commit_listener(delay: bool | None, tmp_path: Path) -> None:
    def write_history(session: Session, flush: object) -> None:  # as SQLAlchemy-Continuum does
        with Session(session.connection()) as history:
            history.execute(sqlalchemy.text("SELECT 1"))

    shop = Shop(tmp_path, delay=delay)
    sqlalchemy.event.listen(shop.session, "after_flush", write_history)
    if delay:
        assert concordat.transaction(lambda: list(shop.order(1)))() == []
        assert shop.announced == [1]
    else:
        with pytest.raises(concordat.RollbackOnlyError, match=named("early-side-effect")):
            concordat.transaction(shop.order)(1)
        assert shop.announced == []


@concordat.testing.enable()
def test_a_declared_commit_listener_may_refer_to_any_data(tmp_path: Path) -> None:
    shop, mailer = Shop(tmp_path), threading.local()
    sqlalchemy.event.listen(shop.session, "after_commit", lambda session: setattr(mailer, "connected", True))
    concordat.transaction(shop.order)(1)
    assert shop.announced == [1]


class Member(Base):
    __tablename__ = "members"
    id: Mapped[int] = mapped_column(primary_key=True)
    miles: Mapped[int]
    trips: Mapped[list[Trip]] = relationship()


class Trip(Base):
    __tablename__ = "trips"
    id: Mapped[int] = mapped_column(primary_key=True)
    member: Mapped[int | None] = mapped_column(sqlalchemy.ForeignKey("members.id"))


@pytest.fixture
def session(tmp_path: Path) -> Iterator[Session]:
    """A session whose transaction has loaded a member, as a FastAPI dependency or Flask-Login does."""
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/club", poolclass=sqlalchemy.NullPool)
    Base.metadata.create_all(engine)
    with concordat.testing.enable(), Session(concordat.sqlalchemy.wrap(engine), expire_on_commit=False) as session:
        session.add(member := Member(id=1, miles=500, trips=[Trip(id=1)]))
        session.commit()
        session.info["member"] = session.scalars(sqlalchemy.select(Member)).one()
        assert member.trips
        yield session


CHANGES: dict[str, Callable[[Session, Member], object]] = {
    "assignment": lambda session, member: setattr(member, "miles", 380),
    "removal from a collection": lambda session, member: member.trips.clear(),
    "flag_modified": lambda session, member: flag_modified(member, "miles"),
    "deletion": lambda session, member: session.delete(member),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_to_an_object_from_before_the_run_is_refused(change: str, session: Session) -> None:
    @concordat.transaction
    def book() -> None:
        with suppress(concordat.Error):
            CHANGES[change](session, session.info["member"])

    with pytest.raises(concordat.RollbackOnlyError, match=r"Member at .*test_sqlalchemy.py:\d+ .* load it inside"):
        book()
    session.commit()
    assert session.execute(sqlalchemy.select(Member.miles, Trip.id).join(Trip)).one() == (500, 1)


def test_a_change_to_an_older_object_of_an_async_session_is_refused() -> None:
    async def handler() -> None:
        async with AsyncSession() as session:
            session.add(member := Member(id=1, miles=500))

            @concordat.transaction
            async def book() -> None:
                member.miles -= 120

            with pytest.raises(concordat.RollbackOnlyError, match=named("connection-shared")):
                await book()
            assert member.miles == 500

    with concordat.testing.enable():
        asyncio.run(handler())


def test_an_older_object_may_be_read_and_changed_in_ways_that_do_not_escape(session: Session) -> None:
    member = session.info["member"]

    @concordat.transaction
    def load_again() -> None:
        with Session(session.bind) as own, own.begin():
            own.get_one(Member, member.id).miles = member.miles - 120
        with concordat.outside():
            member.trips.clear()

    @concordat.transaction
    def continue_after_a_commit() -> None:
        member.miles -= 20
        session.commit()

    load_again()
    session.commit()
    session.expire_all()
    continue_after_a_commit()
    assert (member.miles, member.trips) == (360, [])
