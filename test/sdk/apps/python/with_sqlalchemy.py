"""SQLAlchemy. A session and an asyncio session have the same methods."""

import contextlib
import contextvars

from script import LEVELS, Scope, done, hook_tenant, set_tenant_sql
from sqlalchemy import URL, BigInteger, NullPool, Result, create_engine, event, insert, select, text, update, util
from sqlalchemy.ext.asyncio import AsyncResult, AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

import concordat.sqlalchemy

# The drivers for PostgreSQL and for the others.
DRIVERS = {
    "sqlalchemy": ("psycopg", "pymysql"),
    "sqlalchemy-psycopg2": ("psycopg2", "pymysql"),
    "sqlalchemy-asyncio": ("asyncpg", "aiomysql"),
    "sqlalchemy-asyncio-psycopg": ("psycopg", "asyncmy"),
}

schema = contextvars.ContextVar("schema", default="public")
destination = contextvars.ContextVar("destination")
streams: dict[str, Result | AsyncResult] = {}


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    balance = mapped_column(BigInteger)


def set_schema(connection, record, proxy):
    cursor = connection.cursor()
    cursor.execute(f"SET search_path = {schema.get()}")
    cursor.close()


def add_tenant_hooks(pool, postgres):
    """The listeners send nothing that they believe to be needless."""

    def switch(connection, record, tenant):
        if connection and record.info.get("tenant", "") != tenant:
            cursor = connection.cursor()
            cursor.execute(set_tenant_sql(postgres, tenant))
            cursor.close()
            connection.commit()
            record.info["tenant"] = tenant

    event.listen(
        pool,
        "checkout",
        lambda connection, record, proxy: hook_tenant.get() and switch(connection, record, hook_tenant.get()),
    )
    event.listen(pool, "checkin", lambda connection, record: switch(connection, record, ""))


class Traced:
    """Forwards everything to a driver's connection, as the proxies of OpenTelemetry and Datadog do."""

    def __init__(self, driver):
        vars(self)["traced"] = driver

    @property
    def __class__(self):
        return type(self.traced)

    def __getattr__(self, name):
        return getattr(self.traced, name)

    def __setattr__(self, name, value):
        setattr(self.traced, name, value)


def raw(step):
    return text(step["sql"].replace(":", r"\:"))


@contextlib.asynccontextmanager
async def entered(manager):
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


class Database:
    Account = Account

    def __init__(self, pools, access):
        self.asynchronous = "asyncio" in access
        self.Session = AsyncSession if self.asynchronous else Session
        self.engines = {
            name: concordat.sqlalchemy.wrap(
                self.create(pool, *DRIVERS[access]),
                participant=pool.get("participant") or None,
                strict=name == "strict",
                delay_commit_listeners=True,
            )
            for name, pool in pools.items()
        }
        self.other = self.create(pools["a"], *DRIVERS[access])

        # For PostgreSQL: a listener chooses the schema of each checkout.
        tenants = self.engines["tenants"] = concordat.sqlalchemy.wrap(
            self.create(pools["a"], *DRIVERS[access]), participant=pools["a"].get("participant") or None
        )
        event.listen(tenants.pool, "checkout", set_schema)

        hooked = self.engines["hooked"] = concordat.sqlalchemy.wrap(
            self.create(pools["a"], *DRIVERS[access]), participant=pools["a"].get("participant") or None
        )
        add_tenant_hooks(hooked.pool, pools["a"]["kind"] == "postgres")

        # For blocking drivers.
        traced = self.engines["traced"] = concordat.sqlalchemy.wrap(
            self.create(pools["a"], *DRIVERS[access]), participant=pools["a"].get("participant") or None
        )
        event.listen(
            traced.dialect, "do_connect", lambda dialect, _, args, options: Traced(dialect.connect(*args, **options))
        )

        # A listener gives each connection the address of another engine.
        routed = self.engines["routed"] = concordat.sqlalchemy.wrap(
            self.create(pools["b"], *DRIVERS[access], poolclass=NullPool)
        )

        @event.listens_for(routed.dialect, "do_connect")
        def route(dialect, record, args, options):
            return dialect.connect(*args, **options | dialect.create_connect_args(destination.get())[1])

    def create(self, pool, postgres, mysql, **pooling):
        driver = f"postgresql+{postgres}" if pool["kind"] == "postgres" else f"mysql+{mysql}"
        url = URL.create(driver, pool["user"], pool["password"], pool["host"], pool["port"], pool["database"])
        options = {"prepare_threshold": None} if pool.get("pooler") and postgres == "psycopg" else {}
        if self.asynchronous and driver == "postgresql+psycopg":
            options = {"prepare_threshold": 0}  # the library must not send two statements as one
        if driver == "mysql+pymysql":
            options = {"ssl_disabled": True}  # it would load the system's certificates for every connection
        create = create_async_engine if self.asynchronous else create_engine
        return create(url, connect_args=options, **pooling or {"pool_size": pool["size"], "max_overflow": 0})

    def in_use(self):
        return sum(engine.pool.checkedout() for name, engine in self.engines.items() if name != "routed")

    def apart(self, scope):
        return contextlib.nullcontext()

    @contextlib.asynccontextmanager
    async def session(self, scope, step):
        if step["db"] in scope.begun:
            yield scope.begun[step["db"]]
        else:
            async with entered(self.Session(self.engines[step["db"]])) as session:
                yield session
                await done(session.commit())

    @contextlib.asynccontextmanager
    async def connect(self, scope, step):
        if step["db"] in scope.begun and not step.get("direct"):
            yield await done(scope.begun[step["db"]].connection())
        elif step["db"] in scope.held and not step.get("direct"):
            async with entered(scope.held[step["db"]].begin()):
                yield scope.held[step["db"]]
        else:
            async with entered(self.engines[step["db"]].begin()) as connection:
                yield connection

    async def add(self, scope, step):
        async with self.session(scope, step) as session:
            change = update(Account).filter_by(id=step["row"]).values(balance=Account.balance + step["n"])
            await done(session.execute(change))

    async def insert(self, scope, step):
        async with self.session(scope, step) as session:
            session.add(Account(id=step["row"], balance=step["n"]))
            await done(session.flush())

    async def insert_many(self, scope: Scope, step: dict) -> None:
        rows = [{"id": step["row"] + i, "balance": 1} for i in range(step["n"])]
        async with self.connect(scope, step) as connection:
            # With RETURNING, SQLAlchemy itself builds statements with many rows, as it does for the ORM's objects.
            change = insert(Account).returning(Account.id) if connection.dialect.insert_returning else insert(Account)
            await done(connection.execute(change, rows))

    async def scan(self, scope: Scope, step: dict) -> None:
        options = {"yield_per": step["n"]} if step.get("n") else {}
        async with self.connect(scope, step) as connection:
            scope.give(sum(len(value) for (value,) in connection.execute(raw(step), execution_options=options)))

    async def read(self, scope, step):
        query = select(Account.balance).filter_by(id=step["row"])
        async with self.session(scope, step) as session:
            balance = await done(session.scalar(query.with_for_update() if step.get("lock") else query))
        scope.give(balance)

    async def exec(self, scope, step):
        async with self.connect(scope, step) as connection:
            count = (await done(connection.execute(raw(step)))).rowcount
        scope.give(count)

    async def query(self, scope, step):
        async with self.connect(scope, step) as connection:
            if not step.get("steps"):
                result = await done(connection.execute(raw(step)))
            elif self.asynchronous:
                result = await connection.stream(raw(step))
            else:
                result = connection.execute(raw(step), execution_options={"stream_results": True})
            while row := await done(result.fetchone()):
                scope.give(row[0])
                await scope.run(step.get("steps"))

    async def open_stream(self, scope: Scope, step: dict) -> None:
        async with self.connect(scope, step) as connection:
            execute = connection.stream if self.asynchronous else connection.execute
            streams[step["id"]] = await done(execute(raw(step), execution_options={"yield_per": 1}))

    async def fetch(self, scope: Scope, step: dict) -> None:
        result = streams[step["id"]]
        rows = await done(result.fetchmany(step["n"]) if step.get("n") else result.fetchall())
        scope.give(",".join(str(row[0]) for row in rows))

    async def close_stream(self, scope: Scope, step: dict) -> None:
        await done(streams.pop(step["id"]).close())

    async def begin(self, scope, step):
        nested = step["db"] in scope.begun and not step.get("separate")
        if step.get("separate"):
            scope = scope.but(outer={**scope.outer, step["db"]: scope})
        session = scope.begun[step["db"]] if nested else self.Session(self.engines[step["db"]])
        transaction = await done(session.begin_nested() if nested else session.begin())
        end = "rollback"
        try:
            if step.get("isolation"):
                await done(session.connection(execution_options={"isolation_level": LEVELS[step["isolation"]]}))
            if step.get("read_only"):
                await done(session.execute(text("SET TRANSACTION READ ONLY")))
            await scope.but(begun={**scope.begun, step["db"]: session}).run(step.get("steps"))
            end = step.get("end") or "commit"
        finally:
            if end != "nothing":
                async with contextlib.nullcontext() if nested else entered(session):
                    try:
                        await done(getattr(transaction, end)())
                    finally:
                        # If a savepoint inside another has failed to commit, close() raises and leaks the connection.
                        if not nested and session.in_nested_transaction():
                            await done(session.rollback())

    async def on_commit(self, scope, callback):
        session = list(scope.begun.values())[-1]
        await done(session.connection())
        if self.asynchronous:
            event.listen(session.sync_session, "after_commit", lambda _: util.await_only(callback()))
        else:
            event.listen(session, "after_commit", lambda _: callback())

    async def on_rollback(self, scope, callback):
        session = list(scope.begun.values())[-1]
        await done(session.connection())
        if self.asynchronous:
            event.listen(session.sync_session, "after_rollback", lambda _: util.await_only(callback()))
        else:
            event.listen(session, "after_rollback", lambda _: callback())

    async def outer(self, scope, step):
        await scope.outer[step["db"]].run(step["steps"])

    async def connection(self, scope, step):
        async with entered(self.engines[step["db"]].connect()) as connection:
            if step.get("autocommit"):
                if step["db"] == "strict" and not concordat.in_transaction():
                    # Cases give this session a level as if it were the server's. SQLAlchemy must return to that one.
                    connection.dialect.default_isolation_level = await done(connection.get_isolation_level())
                await done(connection.execution_options(isolation_level="AUTOCOMMIT"))
            await scope.but(begun={}, held={**scope.held, step["db"]: connection}).in_schema(step)

    async def tenant(self, scope, step):
        """Choose the schema of the pool tenants."""
        schema.set(step["schema"])

    async def route(self, scope, step):
        """Let the pool routed connect to the database of another."""
        destination.set(self.engines[step["db"]].url)

    async def unwrapped(self, scope, step):
        """Run SQL on an engine that is not wrapped."""
        async with entered(self.other.begin()) as connection:
            await done(connection.execute(raw(step)))

    async def unwrapped_driver(self, scope, step):
        """Run SQL on a connection that the application has opened with the driver."""
        async with contextlib.AsyncExitStack() as stack:
            with concordat.outside():  # the engine's first connection sends SQLAlchemy's own statements
                connection = await stack.enter_async_context(entered(self.other.connect()))
            if self.asynchronous:
                driver = await connection.run_sync(lambda each: each.connection.driver_connection)
            else:
                driver = connection.connection.driver_connection
            await done((driver if hasattr(driver, "execute") else await done(driver.cursor())).execute(step["sql"]))
            if hasattr(driver, "commit"):
                await done(driver.commit())

    async def driver(self, scope, step):
        """Run SQL on the driver's own connection."""
        async with entered(self.engines[step["db"]].connect()) as connection:
            await done(connection.begin())
            if self.asynchronous:
                driver = await connection.run_sync(lambda each: each.connection.driver_connection)
            else:
                driver = connection.connection.driver_connection
            await done((driver if hasattr(driver, "execute") else await done(driver.cursor())).execute(step["sql"]))
            if step.get("end") != "nothing":
                await done(connection.commit())

    async def reconnect(self, scope, step):
        """Give the session's id, run steps, call a method of the driver or its proxy, and commit SQL on the driver."""
        async with entered(self.engines[step["db"]].connect()) as connection:
            if self.asynchronous:  # SQLAlchemy's adapter for these drivers cannot reconnect
                target = driver = await connection.run_sync(lambda each: each.connection.driver_connection)
            else:
                driver = connection.connection.driver_connection
                target = connection.connection if step["proxy"] else driver
            scope.give(driver.thread_id())
            await scope.run(step["steps"])
            await done(getattr(target, step["method"])(*step["args"]))
            if step["sql"]:
                await done((await done(driver.cursor())).execute(step["sql"]))
                await done(driver.commit())

    async def psycopg2_helpers(self, scope, step):
        """Insert an account with composed SQL, and read it back with a type that only this cursor has."""
        from psycopg2 import extensions, extras, sql

        with self.engines[step["db"]].begin() as connection, connection.connection.cursor() as cursor:
            insert = sql.SQL("INSERT INTO {} VALUES %s").format(sql.Identifier("accounts"))
            extras.execute_values(cursor, insert, [(step["row"], step["n"])])

            bigint = 20
            extensions.register_type(extensions.new_type((bigint,), "MARKED", lambda text, _: f"<{text}>"), cursor)
            select = sql.SQL("SELECT balance FROM accounts WHERE id = {}").format(sql.Literal(step["row"]))
            cursor.execute(select.as_string(cursor))
            if (row := next(cursor)) != (f"<{step['n']}>",):
                raise AssertionError(f"the cursor's own type has not converted {row}")

    async def executemany(self, scope, step):
        """Run SQL with each list of parameters in "rows", in the open transaction or else in autocommit mode."""
        rows = [tuple(row) for row in step["rows"]]
        if session := scope.begun.get(step["db"]):
            session.connection().exec_driver_sql(step["sql"], rows)
            return
        with self.engines[step["db"]].connect() as connection:
            connection.execution_options(isolation_level="AUTOCOMMIT").exec_driver_sql(step["sql"], rows)

    async def read_only(self, scope, step):
        """Run SQL on a read-only connection with the isolation level "level"."""
        async with entered(self.engines[step["db"]].connect()) as connection:
            await done(connection.execution_options(isolation_level=step["level"]))
            await done(connection.execution_options(postgresql_readonly=True))
            await done(connection.execute(raw(step)))
            await done(connection.commit())

    async def shared(self, scope, step):
        """Run steps with one session, and commit it after them, as a dependency does."""
        async with entered(self.Session(self.engines["a"], expire_on_commit=False)) as session:
            await scope.but(begun={"a": session}).run(step["steps"])
            await done(getattr(session, step.get("end", "commit"))())

    async def change(self, scope, step):
        """Add n to an object of the shared session, or add a new one. The script keeps it over all runs."""
        session = scope.begun["a"]
        if step.get("new"):
            session.add(scope.extras.setdefault("account", Account(id=step["row"], balance=step["n"])))
        else:
            scope.extras["account"] = await done(session.get(Account, step["row"]))
            scope.extras["account"].balance += step["n"]
        if step.get("then"):
            await done(getattr(session, step["then"])())

    async def reader(self, scope, step):
        """Run steps while another connection has a transaction that only reads."""
        async with entered(self.engines[step["db"]].connect()) as connection:
            scope.give(await done(connection.scalar(raw(step))))
            await scope.run(step["steps"])
            if step.get("end") == "rollback":
                await done(connection.rollback())
