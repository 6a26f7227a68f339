"""The interpreter of scripts.

It is written once, as coroutines. In a blocking variant they never suspend, and `finish` runs them.
"""

import asyncio
import contextlib
import contextvars
import ctypes
import dataclasses
import functools
import gc
import importlib
import inspect
import json
import os
import signal
import threading
import time
import traceback
from concurrent import futures

import concordat
import concordat.httpx

KINDS = {
    concordat.ConflictError: "conflict",
    concordat.SecondCallError: "second-call",
    concordat.MissingReceiptError: "missing-receipt",
    concordat.RollbackOnlyError: "rollback-only",
    concordat.AbortedError: "aborted",
    concordat.OverloadedError: "overloaded",
    concordat.AlreadyCommittedError: "already-committed",
    concordat.UnknownOutcomeError: "unknown-outcome",
    concordat.NoTransactionError: "no-transaction",
    concordat.ClusterError: "cluster",
}

LEVELS = {
    name: name.upper().replace("-", " ")
    for name in ("serializable", "repeatable-read", "read-committed", "read-uncommitted")
}
SERVICE = {
    "max_timeout": 30,
    "discard_declined_writes": True,
    "routes": {
        "/run": {"incoming": "accept"},
        "/default": {"incoming": "accept", "discard_declined_writes": False},
        "/required": {"incoming": "require"},
        "/ignored": {"incoming": "ignore"},
        "/durable": {"incoming": "accept", "defer_durable_blocks": True},
        "/independent": {"incoming": "accept", "independent": True},
        "/no_read_waits": {"incoming": "accept", "read_waits": False},
        **{f"/{name}": {"incoming": "accept"} for name in ("idle", "guarded", "headers")},
        **{f"/{name}": {"incoming": "accept", "isolation": level} for name, level in LEVELS.items()},
    },
}
if not os.environ.get("CONCORDAT_SIGNING_KEYS") and not os.environ.get("ROUTES_WITHOUT_KEY"):
    del SERVICE["routes"]  # with them, it would not start
if os.environ.get("SERVICE_NAME"):
    SERVICE["service_name"] = os.environ["SERVICE_NAME"]
if os.environ.get("NO_READ_WAITS"):
    SERVICE["read_waits"] = False
if os.environ.get("MAX_HOLDS"):
    SERVICE["max_holds"] = int(os.environ["MAX_HOLDS"])

THREADS = int(os.environ.get("THREADS") or 256)
if os.environ.get("VARIANT", "").split("+")[1:2] in (["flask"], ["wsgi"]):
    SERVICE["threads"] = THREADS

PATHS = ["run", "default", "idle", "refused", "required", "guarded", "durable", "independent", "no_read_waits", *LEVELS]
METHODS = ["GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE"]
HEADERS_PATHS = ["headers", "ignored"]
CACHEABLE = {"Cache-Control": "max-age=60"}


def headers_report(names):
    """Return the body for HEADERS_PATHS, from all the names of headers that the framework shows."""
    sees_header = any("concordat-transaction" in str(name).lower().replace("_", "-") for name in names)
    return json.dumps({"results": [str(concordat.in_transaction()).lower(), str(sees_header).lower()]})


STREAM = "text/event-stream"  # the middleware holds other responses up to 1 MiB

tasks = set()
stored: list[dict] = []

# A hook of the pool "hooked" gives this tenant to each connection that the application takes.
hook_tenant = contextvars.ContextVar("hook_tenant", default="")


def set_tenant_sql(postgres, tenant=None):
    return f"SET {'app.tenant' if postgres else '@tenant'} = '{hook_tenant.get() if tenant is None else tenant}'"


def configure(access, client, asynchronous):
    global database, ASYNC, plain, joining
    database, ASYNC = access, asynchronous
    httpx = importlib.import_module("httpx2" if client == "httpx2" else "httpx")

    # When the pool of httpx trims its idle connections, it can close one that it has just assigned to a request.
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=16 if client == "httpx2" else 0)
    new = functools.partial(
        httpx.AsyncClient if ASYNC else httpx.Client, timeout=None, limits=limits, follow_redirects=True, verify=False
    )
    plain = new()
    if client == "requests":
        import requests

        from concordat.requests import wrap

        joining = wrap(requests.Session())
        joining.trust_env = False
        joining.mount("http://", requests.adapters.HTTPAdapter(pool_maxsize=256))
    else:
        joining = concordat.httpx.wrap(new())


def is_forbidden(method, path, headers):
    return path == "/guarded" and (method == "OPTIONS" or headers.get("Authorization") != "Bearer secret")


def finish(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a blocking step has suspended")


async def done(value):
    """Return the result of a method that is async in some variants."""
    return await value if inspect.isawaitable(value) else value


def function(coroutine_function):
    """Return a function as a user of this variant would write it."""
    return coroutine_function if ASYNC else lambda: finish(coroutine_function())


@functools.cache
def configured_client(options):
    options = json.loads(options)
    return concordat.Client(options.pop("nodes"), **options)


class Panic(Exception):  # noqa: N818
    pass


class ThrownError(Panic):
    """The framework's error handler answers it with status 200 and HANDLED."""


HANDLED = '{"results": ["handled"]}'


class OnPurposeError(Exception):
    def __init__(self, status):
        super().__init__("failed on purpose")
        self.status = status


class TimeLimit:
    """Cancels a blocking transaction on the main thread as Celery's soft time limit does: a signal handler raises."""

    def __init__(self):
        self.on_purpose = False
        signal.signal(signal.SIGALRM, self.handle)

    def cancel(self):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGALRM)

    def handle(self, number, frame):
        in_transaction = any(each.f_code is concordat.Client.run.__code__ for each, _ in traceback.walk_stack(frame))
        if self.on_purpose and in_transaction:
            self.on_purpose = False
            raise RuntimeError("the transaction was cancelled")


def describe(error):
    causes = []
    while error:
        causes.append(error)
        error = error.__cause__
    known = next((cause for cause in causes if isinstance(cause, concordat.Error)), None)
    return {
        "kind": KINDS.get(type(known), "other"),
        "message": ": ".join(f"{type(cause).__name__}: {cause}" for cause in causes),
        "name": getattr(known, "error_name", ""),
        "id": getattr(known, "id", None),
        "code": getattr(known, "code", None) or getattr(known, "reason", None),
    }


class Script:
    """The steps of a request, up to its response."""

    def __init__(self, body, **extras):
        self.steps = list(body["steps"]) if body else []
        self.report = {"results": [], "runs": 0}
        self.scope = Scope(self.report, extras)
        self.status = 200
        self.written = b""

    async def run(self):
        """Return True if the response must start now. The rest then runs in `stream`."""
        try:
            while self.steps:
                step = self.steps.pop(0)
                if step["op"] != "write":
                    await self.scope.run([step])
                    continue
                # A Python handler cannot write without flushing: it returns its body, or else a stream.
                self.written += b" " * step["n"]
                if step.get("flush") or len(self.written) > 1 << 20:
                    return True
        except Panic:
            raise
        except Exception as error:
            self.report["error"] = describe(error)
            self.status = error.status if isinstance(error, OnPurposeError) else 500
        return False

    def body(self):
        return self.written + json.dumps(self.report).encode()

    def stream(self):
        def blocking():
            yield self.take()
            while finish(self.run()):
                yield self.take()
            yield self.body()

        async def asynchronous():
            yield self.take()
            while await self.run():
                yield self.take()
            yield self.body()

        return asynchronous() if ASYNC else blocking()

    def take(self):
        written, self.written = self.written, b""
        return written


@dataclasses.dataclass
class Scope:
    report: dict
    extras: dict  # of the web framework
    begun: dict = dataclasses.field(default_factory=dict)  # the open local transaction of each pool
    outer: dict = dataclasses.field(default_factory=dict)  # the scope around each pool's separate transaction
    held: dict = dataclasses.field(default_factory=dict)  # the connection of each pool that a step has taken
    task: asyncio.Task | TimeLimit | None = None  # of the enclosing transaction
    worker: object = None  # the thread for Django's ORM

    def but(self, **changes):
        return dataclasses.replace(self, **changes)

    def give(self, value):
        self.report["results"].append(None if value is None else str(value))

    async def run(self, steps):
        for step in steps or ():
            if method := getattr(self, "do_" + step["op"], None):
                await method(step)
            else:
                await getattr(database, step["op"])(self, step)

    async def in_schema(self, step):
        """Run the steps of a connection step, in its schema if it has one."""

        async def switch(schema):
            if step.get("schema"):
                unreported = self.but(report={"results": []})
                await database.exec(unreported, {"db": step["db"], "sql": f"SET search_path = {schema}"})

        await switch(step.get("schema"))
        try:
            await self.run(step.get("steps"))
        finally:
            await switch("public")

    def start(self, steps, context=None):
        """Run steps in a task or thread of their own, and return a future."""

        async def work():
            scope = self.but(begun={}, held={})
            async with database.apart(scope):
                await scope.run(steps)

        context = contextvars.copy_context() if context is None else context
        if ASYNC:
            task = context.run(asyncio.create_task, work())
            tasks.add(task)
            task.add_done_callback(lambda _: (tasks.discard(task), task.cancelled() or task.exception()))
            return task
        future = futures.Future()

        def thread():
            try:
                future.set_result(context.run(finish, work()))
            except Exception as error:
                future.set_exception(error)

        future.set_running_or_notify_cancel()
        threading.Thread(target=thread, daemon=True).start()
        return future

    async def wait(self, started, cancel=False):
        pending, errors = set(started), []
        try:
            while pending and not (errors and cancel):
                ended, pending = await done(
                    (asyncio if ASYNC else futures).wait(pending, return_when="FIRST_COMPLETED")
                )
                errors += filter(None, [future.exception() for future in ended])
        finally:
            for future in pending:  # a thread just continues
                future.cancel()
        if errors:
            raise errors[0]

    async def do_try(self, step):
        try:
            await self.run(step.get("steps"))
        except Panic:
            raise
        except Exception as error:
            self.give(describe(error)["kind"])
        else:
            self.give("ok")

    async def do_fail(self, step):
        raise OnPurposeError(step.get("status") or 500)

    async def do_throw(self, step):
        raise ThrownError

    async def do_panic(self, step):
        raise Panic

    async def do_sleep(self, step):
        await done((asyncio if ASYNC else time).sleep(step["n"] / 1000))

    async def do_ask(self, step):
        await self.run((await done(plain.post(step["url"], json=self.report))).json()["steps"])

    async def do_call(self, step):
        response = await done(
            joining.post(step["url"], json={"steps": step.get("steps") or []}, headers=step.get("headers"))
        )
        with contextlib.suppress(ValueError, KeyError):
            self.report["results"] += response.json()["results"]
        if response.status_code >= 400:
            raise RuntimeError(f"status {response.status_code}: {response.text}")

    async def do_parallel(self, step):
        await self.wait([self.start([each]) for each in step["steps"]], step.get("cancel"))

    async def do_background(self, step):
        self.start(step.get("steps"))

    async def do_lost(self, step):
        await self.wait([self.start(step.get("steps"), contextvars.Context())])

    async def call_client(self, step, method, *args, **options):
        client = configured_client(json.dumps(step["client"])) if step.get("client") else concordat.default_client()
        options |= {name: step[name] / 1000 for name in ("timeout", "deadline") if step.get(name)}
        return await done(getattr(client, "a" + method if ASYNC else method)(*args, **options))

    async def do_transaction(self, step):
        scope = self.but()

        async def work():
            self.report["runs"] += 1
            await scope.run(step.get("steps"))

        options = {name: step[name] for name in ("id", "name", "max_retries") if name in step}
        options |= {"isolation": LEVELS.get(step.get("isolation")), "hold": bool(step.get("hold"))}
        options["one_phase_commit"] = bool(step.get("one_phase"))
        options["read_waits"] = not step.get("no_read_waits")
        call = self.call_client(step, "run", function(work), **options)
        if ASYNC:
            call = scope.task = asyncio.create_task(call)
        elif threading.current_thread() is threading.main_thread():
            scope.task = TimeLimit()
        try:
            result = await call
        except asyncio.CancelledError as error:
            if not hasattr(scope.task, "on_purpose"):
                raise
            raise RuntimeError("the transaction was cancelled") from error
        self.report |= {"id": result.id, "pending": result.pending, "one_phase": result.one_phase}

    async def do_cancel(self, step):
        self.task.on_purpose = True
        self.task.cancel()

    async def do_payload(self, step):
        concordat.add_payload(step["participant"], step["payload"])

    async def do_after_commit(self, step):
        async def callback():
            await self.wait([self.start(step.get("steps"))])

        if step.get("framework") and hasattr(database, "on_commit"):
            await database.on_commit(self, function(callback))
        else:
            await done(concordat.after_commit(function(callback)))

    async def do_after_rollback(self, step):
        async def callback():
            await self.wait([self.start(step.get("steps"))])

        if step.get("framework") and hasattr(database, "on_rollback"):
            await database.on_rollback(self, function(callback))
        else:
            concordat.after_rollback(function(callback))

    async def do_outside(self, step):
        with concordat.outside():
            await self.wait([self.start(step.get("steps"))])

    async def do_outside_here(self, step):
        """Like outside, but in this thread."""
        with concordat.outside():
            await self.but(begun={}).run(step["steps"])

    async def do_set_rollback_only(self, step):
        concordat.set_rollback_only()

    async def do_store(self, step: dict) -> None:
        stored[:] = step.get("steps", [])

    async def do_recall(self, step: dict) -> None:
        await self.run(stored)

    async def do_collect(self, step: dict) -> None:
        gc.collect()
        ctypes.CDLL(None).malloc_trim(0)

    async def do_process(self, step):
        self.give(os.getpid())

    async def do_thread(self, step):
        self.give(threading.get_native_id())

    async def do_with_tenant(self, step):
        token = hook_tenant.set(step["tenant"])
        try:
            await self.run(step["steps"])
        finally:
            hook_tenant.reset(token)

    async def do_active(self, step):
        self.give(str(concordat.in_transaction()).lower())

    async def do_independent(self, step):
        concordat.independent()

    async def do_submit(self, step):
        payloads = {each["participant"]: each["payload"] for each in step["steps"]}
        result = await self.call_client(step, "submit", payloads, id=step.get("id"), name=step.get("name"))
        self.report |= {"id": result.id, "pending": result.pending, "returned": result.results}

    async def do_get(self, step):
        self.give((await self.call_client(step, "get", step["id"])).value)

    async def do_dependency(self, step):
        """Insert a row with the session of a dependency, which commits after the response."""
        self.extras["session"].add(database.Account(id=step["row"], balance=step["n"]))
        if step.get("flush"):
            await done(self.extras["session"].flush())

    async def do_background_task(self, step):
        async def task():
            await self.run(step["steps"])

        self.extras["tasks"].add_task(function(task))
