"""Django, with its ORM and its handlers. This module is also the URLconf."""

import contextlib
import contextvars
import datetime
import functools
import importlib.util
import json
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import django
import pymysql
import script
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connections, models, transaction
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper
from django.http import HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import get_script_prefix, path, set_script_prefix
from django.utils import timezone, translation
from django.utils.deprecation import MiddlewareMixin

import concordat

urlpatterns = []

# PyMySQL would load the system's certificates for every connection, which takes longer than most requests.
MYSQL_OPTIONS = {} if importlib.util.find_spec("MySQLdb") else {"ssl_disabled": True}
if os.environ.get("SERVER_ISOLATION"):
    MYSQL_OPTIONS["isolation_level"] = None  # Django would choose READ COMMITTED


def entry(name, pool):
    postgres = pool["kind"] == "postgres"
    return {
        "ENGINE": "django.db.backends." + ("postgresql" if postgres else "mysql"),
        "NAME": pool["database"],
        **{key.upper(): pool[key] for key in ("user", "password", "host", "port")},
        "OPTIONS": {"pool": {"min_size": 1, "max_size": pool["size"]}} if postgres else MYSQL_OPTIONS,
        "DISABLE_SERVER_SIDE_CURSORS": bool(pool.get("pooler")),
        "CONCORDAT": {"PARTICIPANT": pool.get("participant") or None, "STRICT": name == "strict"},
    }


streams: dict[str, CursorWrapper] = {}


async def orm(scope, function, *args, **options):
    if not script.ASYNC:
        return function(*args, **options)
    return await sync_to_async(function, thread_sensitive=not scope.worker, executor=scope.worker)(*args, **options)


class Guard(MiddlewareMixin):
    def process_request(self, request):
        return HttpResponse(status=401) if script.is_forbidden(request.method, request.path, request.headers) else None

    def process_exception(self, request, exception):
        return HttpResponse(script.HANDLED) if isinstance(exception, script.ThrownError) else None


def set_tenant(connection, **signal):
    if connection.alias == "hooked" and script.hook_tenant.get():
        connection.cursor().execute(script.set_tenant_sql(connection.vendor == "postgresql"))


class Database:
    def __init__(self, pools):
        if not importlib.util.find_spec("MySQLdb"):  # mysqlclient has no wheel
            pymysql.install_as_MySQLdb()
        self.pooled = [name for name, pool in pools.items() if pool["kind"] == "postgres"]
        databases = {name: entry(name, pool) for name, pool in pools.items()}
        databases["persistent"] = databases["a"] | {"OPTIONS": {}, "CONN_MAX_AGE": 600}
        if "a" in self.pooled:
            databases["tenants"] = databases["a"] | {"OPTIONS": {}, "ENGINE": "tenants"}
        databases["hooked"] = databases["a"] | {"OPTIONS": {} if "a" in self.pooled else MYSQL_OPTIONS}
        databases["replica"] = databases["hooked"] | {"CONCORDAT": {"OUTSIDE": True}}

        queue = os.environ.get("QUEUE")
        if queue:
            databases["default"] = databases["a"] | {"OPTIONS": {}}

        settings.configure(
            ALLOWED_HOSTS=["*"],
            ROOT_URLCONF=__name__,
            INSTALLED_APPS=["concordat.django", *(["procrastinate.contrib.django", "orders"] if queue else [])],
            MIDDLEWARE=["concordat.django.Middleware", f"{__name__}.Guard"],
            CONCORDAT_SERVICE=script.SERVICE,
            DATABASES={"default": {}} | databases,
            LOGGING={
                "version": 1,
                "disable_existing_loggers": False,
                "loggers": {"django.request": {"level": "CRITICAL"}},  # scripts fail on purpose
            },
        )
        django.setup()
        if queue == "worker":
            importlib.import_module("orders.tasks").start_worker()
        if os.environ.get("HOOKS"):
            connection_created.connect(set_tenant)

        class Account(models.Model):
            id = models.BigIntegerField(primary_key=True)
            balance = models.BigIntegerField()

            class Meta:
                app_label = "bank"
                db_table = "accounts"

        self.accounts = Account.objects

    def in_use(self):
        pools = [connections[name].pool for name in self.pooled]
        statistics = [pool.get_stats() for pool in pools if not pool.closed]
        return sum(each["pool_size"] - each["pool_available"] for each in statistics)

    @contextlib.asynccontextmanager
    async def apart(self, scope):
        """A connection belongs to a thread, which must close it."""
        scope.worker = ThreadPoolExecutor(1) if script.ASYNC else None
        try:
            yield
        finally:
            if scope.worker:
                scope.worker.submit(connections.close_all)
                scope.worker.shutdown(wait=False)
            else:
                contextvars.Context().run(connections.close_all)

    @contextlib.asynccontextmanager
    async def using(self, scope, alias, wrapper):
        """Let the thread use another connection for an alias."""
        previous = await orm(scope, connections.__getitem__, alias)
        await orm(scope, connections.__setitem__, alias, wrapper)
        try:
            yield previous
        finally:
            await orm(scope, connections.__setitem__, alias, previous)

    @contextlib.asynccontextmanager
    async def second_connection(self, scope, alias):
        wrapper = await orm(scope, connections.create_connection, alias)
        try:
            async with self.using(scope, alias, wrapper) as previous:
                yield scope.but(begun={}, held={}, outer={**scope.outer, alias: (scope, previous)})
        finally:
            await orm(scope, wrapper.close)

    def account(self, step):
        return self.accounts.using(step["db"]).filter(id=step["row"])

    async def add(self, scope, step):
        await orm(scope, self.account(step).update, balance=models.F("balance") + step["n"])

    async def insert(self, scope, step):
        await orm(scope, self.accounts.using(step["db"]).create, id=step["row"], balance=step["n"])

    async def insert_many(self, scope: script.Scope, step: dict) -> None:
        accounts = [self.accounts.model(id=step["row"] + i, balance=1) for i in range(step["n"])]
        await orm(scope, self.accounts.using(step["db"]).bulk_create, accounts)

    async def scan(self, scope: script.Scope, step: dict) -> None:
        def size() -> int:
            """Use the cursor as QuerySet.iterator does."""
            connection = connections[step["db"]]
            with connection.chunked_cursor() if step.get("n") else connection.cursor() as cursor:
                cursor.execute(step["sql"])
                chunks = iter(lambda: cursor.fetchmany(step.get("n") or 100), connection.features.empty_fetchmany_value)
                return sum(len(value) for chunk in chunks for (value,) in chunk)

        scope.give(await orm(scope, size))

    async def read(self, scope, step):
        query = self.account(step).select_for_update() if step.get("lock") else self.account(step)
        scope.give(await orm(scope, query.values_list("balance", flat=True).first))

    async def exec(self, scope, step):
        if step.get("direct"):
            async with self.second_connection(scope, step["db"]) as inner:
                return await self.exec(inner, step | {"direct": False})

        def execute():
            with connections[step["db"]].cursor() as cursor:
                cursor.execute(step["sql"])
                return cursor.rowcount

        return scope.give(await orm(scope, execute))

    async def query(self, scope, step):
        def rows():
            connection = connections[step["db"]]
            with connection.chunked_cursor() if step.get("steps") else connection.cursor() as cursor:
                cursor.execute(step["sql"])
                yield from iter(cursor.fetchone, None)

        result = rows()
        try:
            while row := await orm(scope, next, result, None):
                scope.give(row[0])
                await scope.run(step.get("steps"))
        finally:
            await orm(scope, result.close)

    async def open_stream(self, scope: script.Scope, step: dict) -> None:
        cursor = streams[step["id"]] = await orm(scope, lambda: connections[step["db"]].chunked_cursor())
        await orm(scope, cursor.execute, step["sql"])

    async def fetch(self, scope: script.Scope, step: dict) -> None:
        cursor = streams[step["id"]]
        rows = await orm(scope, lambda: cursor.fetchmany(step["n"]) if step.get("n") else cursor.fetchall())
        scope.give(",".join(str(row[0]) for row in rows))

    async def close_stream(self, scope: script.Scope, step: dict) -> None:
        await orm(scope, streams.pop(step["id"]).close)

    async def begin(self, scope, step):
        if step.get("separate"):
            async with self.second_connection(scope, step["db"]) as inner:
                await self.begin(inner, step | {"separate": False})
            return

        atomic = transaction.atomic(step["db"], durable=bool(step.get("durable")))
        await orm(scope, atomic.__enter__)
        try:
            modes = [f"ISOLATION LEVEL {script.LEVELS[step['isolation']]}"] if step.get("isolation") else []
            modes += ["READ ONLY"] if step.get("read_only") else []
            if modes:
                sql = f"SET TRANSACTION {', '.join(modes)}"
                await orm(scope, lambda: connections[step["db"]].cursor().execute(sql))
            await scope.but(begun={**scope.begun, step["db"]: atomic}).run(step.get("steps"))
        except BaseException as error:
            await orm(scope, atomic.__exit__, type(error), error, None)
            raise
        if step.get("end") == "rollback":
            await orm(scope, transaction.set_rollback, True, step["db"])
        if step.get("end") != "nothing":
            await orm(scope, atomic.__exit__, None, None, None)

    async def on_commit(self, scope, callback):
        if script.ASYNC and not concordat.in_transaction():  # only the library awaits a callback
            callback = async_to_sync(callback)
        await orm(scope, transaction.on_commit, callback, list(scope.begun)[-1])

    async def order(self, scope, step):
        await orm(scope, importlib.import_module("orders.tasks").place_order, int(step["id"]))

    async def outer(self, scope, step):
        around, wrapper = scope.outer[step["db"]]
        async with self.using(scope, step["db"], wrapper):
            await around.run(step["steps"])

    async def connection(self, scope, step):
        alias = step["db"]
        in_use = alias in scope.held or alias in scope.begun
        async with self.second_connection(scope, alias) if in_use else contextlib.nullcontext(scope) as inner:
            await inner.but(held={**inner.held, alias: True}).in_schema(step)

    async def tenant(self, scope, step):
        """Choose the schema of the alias tenants."""
        await orm(scope, lambda: setattr(connections["tenants"], "schema", step["schema"]))

    async def traced(self, scope: script.Scope, step: dict) -> None:
        """Run steps, and give the row count or the SQLSTATE of each statement that names the table accounts.

        The tracer is one of Django's hooks, or with "driver" a wrapper around the method of psycopg's cursors.
        """

        def trace(cursor: Any, sql: str, execute: Callable[[], object]) -> object:
            give = scope.give if "accounts" in sql else lambda outcome: None
            try:
                result = execute()
            except Exception as error:
                give((error.__cause__ or error).sqlstate)
                raise
            give(cursor.rowcount)
            return result

        def hook(execute: Callable[..., object], sql: str, parameters: object, many: bool, context: dict) -> object:
            return trace(context["cursor"], sql, lambda: execute(sql, parameters, many, context))

        cursor_class = importlib.import_module("psycopg").Cursor
        original = cursor_class.execute

        @functools.wraps(original)
        def wrapper(cursor: Any, sql: str, *args: object, **options: object) -> object:
            return trace(cursor, sql, lambda: original(cursor, sql, *args, **options))

        in_driver = mock.patch.object(cursor_class, "execute", wrapper)
        with in_driver if step.get("driver") else connections[step["db"]].execute_wrapper(hook):
            await scope.run(step["steps"])

    async def close_all(self, scope, step):
        await orm(scope, connections.close_all)

    async def on_commit_here(self, scope, step):
        """Register a callback that runs its steps in whichever thread calls it."""
        transaction.on_commit(lambda: script.finish(scope.run(step["steps"])), step["db"])

    async def in_german(self, scope, step):
        """Add a callback with a request's settings. It yields those that it finds, and then runs the steps."""

        async def callback():
            scope.give(f"{translation.get_language()} {timezone.get_current_timezone()} {get_script_prefix()}")
            await scope.run(step["steps"])

        def add():
            set_script_prefix("/shop/")
            with translation.override("de"), timezone.override(datetime.timezone(datetime.timedelta(hours=1))):
                if script.ASYNC:
                    concordat.after_commit(callback)
                else:
                    transaction.on_commit(script.function(callback), step["db"])
            set_script_prefix("/")

        await orm(scope, add)

    async def unwrapped(self, scope, step):
        """Run SQL on a cursor that was opened outside the run."""

        def execute():
            with concordat.outside():
                cursor = connections["a"].cursor()
            with cursor:
                cursor.execute(step["sql"])

        await orm(scope, execute)

    async def driver(self, scope, step):
        """Run SQL on the driver's own connection."""
        await orm(scope, lambda: connections[step["db"]].cursor().connection.cursor().execute(step["sql"]))

    async def reconnect(self, scope, step):
        """Give the session's id, run steps, call a method of the driver or its proxy, and commit SQL on the driver."""
        driver = await orm(scope, lambda: connections[step["db"]].cursor().connection)
        target = await orm(scope, lambda: connections[step["db"]].connection) if step["proxy"] else driver
        scope.give(driver.thread_id())
        await scope.run(step["steps"])
        getattr(target, step["method"])(*step["args"])
        if step["sql"]:
            driver.cursor().execute(step["sql"])

    async def compose(self, scope, step):
        scope.give(await orm(scope, lambda: connections[step["db"]].ops.compose_sql("SELECT %s", ["it's"])))

    async def driver_rollback(self, scope, step):
        await orm(scope, lambda: connections[step["db"]].cursor().connection.rollback())

    async def iterate(self, scope, step):
        """Read with QuerySet.iterator, whose cursor WITH HOLD could not be prepared."""
        self.kept = self.account(step).iterator()
        scope.give((await orm(scope, next, self.kept)).balance)


async def respond(request):
    steps = script.Script(json.loads(request.body or "null"))
    return (
        StreamingHttpResponse(steps.stream()) if await steps.run() else HttpResponse(steps.body(), status=steps.status)
    )


def headers(request):
    in_scope = [name for name, _ in getattr(request, "scope", {}).get("headers", ())]
    return HttpResponse(script.headers_report([*request.headers, *request.META, *in_scope]), headers=script.CACHEABLE)


def application(web):
    run = respond if script.ASYNC else lambda request: script.finish(respond(request))
    urlpatterns.extend(path(name, run) for name in script.PATHS)
    urlpatterns.extend(path(name, headers) for name in script.HEADERS_PATHS)
    urlpatterns.append(path("pools", lambda request: JsonResponse({"in_use": script.database.in_use()})))
    return get_wsgi_application() if web == "wsgi" else get_asgi_application()
