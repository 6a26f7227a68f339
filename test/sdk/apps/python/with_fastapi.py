"""FastAPI, with async handlers or with those that run in its thread pool."""

import contextlib
from typing import Annotated

import anyio.to_thread
import script
from fastapi import BackgroundTasks, Depends, FastAPI, Request, Response
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.responses import StreamingResponse

import concordat.asgi


@contextlib.asynccontextmanager
async def lifespan(app):
    anyio.to_thread.current_default_thread_limiter().total_tokens = script.THREADS
    yield


async def respond(body, **extras):
    steps = script.Script(body, **extras)
    if await steps.run():
        return StreamingResponse(steps.stream(), media_type=script.STREAM)
    return Response(steps.body(), steps.status)


async def headers(request: Request):
    return Response(script.headers_report(request.headers), headers=script.CACHEABLE)


def guard(app):
    async def guarded(scope, receive, send):
        forbidden = scope["type"] == "http" and script.is_forbidden(
            scope["method"], scope["path"], Request(scope).headers
        )
        await (Response(None, 401) if forbidden else app)(scope, receive, send)

    return guarded


def application(database):
    app = FastAPI(lifespan=lifespan, telemetry={"tracing": False})

    if script.ASYNC:

        async def get_session():
            async with database.Session(database.engines["a"]) as session, session.begin():
                yield session

        async def run(
            session: Annotated[object, Depends(get_session)], tasks: BackgroundTasks, body: dict | None = None
        ):
            return await respond(body, session=session, tasks=tasks)

    else:

        def get_session():
            with database.Session(database.engines["a"]) as session, session.begin():
                yield session

        def run(session: Annotated[object, Depends(get_session)], tasks: BackgroundTasks, body: dict | None = None):
            return script.finish(respond(body, session=session, tasks=tasks))

        @app.middleware("http")  # it runs the handler in another task, and sends every response in parts
        async def between(request, call_next):
            return await call_next(request)

        app.add_middleware(GZipMiddleware)  # it removes the length from a response that comes in parts

    # uvicorn closes the connection after an exception, without saying so.
    app.add_exception_handler(Exception, lambda request, error: Response(None, 500, {"Connection": "close"}))
    app.add_exception_handler(script.ThrownError, lambda request, error: Response(script.HANDLED))
    app.add_middleware(guard)
    app.add_middleware(concordat.asgi.Middleware, **script.SERVICE)
    for path in script.PATHS:
        app.add_api_route(f"/{path}", run, methods=script.METHODS)
    for path in script.HEADERS_PATHS:
        app.add_api_route(f"/{path}", headers, methods=script.METHODS)
    app.get("/pools")(lambda: {"in_use": database.in_use()})
    return app
