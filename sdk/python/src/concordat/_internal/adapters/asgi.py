"""Middleware for ASGI applications that run on asyncio, such as FastAPI and Starlette.

A service must prepare its database work before it responds, because the receipts for that work are sent in a response
header. The middleware runs the application in the caller's transaction, and buffers the response until the work is
prepared. If the caller asked for a *hold*, the work instead stays open for further calls, until an OPTIONS request ends
it. The ``request`` package implements this protocol, and this module adapts it to ASGI.
"""

import asyncio
import functools
import sys
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any, Unpack

from ..request.arrival import Arrival, hide_header
from ..request.context import outside
from ..request.incoming import IncomingRequest, must_send
from ..request.route import ServiceOptions
from ..request.service import Service
from ..wire.reply import Reply
from . import versions

Message = MutableMapping[str, Any]
Headers = Iterable[tuple[str, str]]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Message, Receive, Send], Awaitable[None]]


def _route_path(scope: Message) -> str:
    """Route patterns are relative to the application, so remove the prefix under which it is mounted."""
    return f"{scope['path']}/".removeprefix(f"{scope.get('root_path', '')}/")


def _send_ordinary(send: Send, end_waits: Callable[[], None], message: Message) -> Awaitable[None]:
    if message["type"] == "http.response.start":  # Starlette's background tasks follow in the same context
        end_waits()
    return send(message)


class Middleware:
    """ASGI middleware that runs requests to the configured routes in their callers' transactions.

    Other routes reject requests that carry a transaction.

    In a transaction, the response is buffered until the application returns, so the cleanup code of FastAPI
    dependencies is part of the transaction too. A response that exceeds 1 MiB or has the type text/event-stream is sent
    earlier, and any database statement after that point fails. Starlette's background tasks are deferred until the
    global commit, and lifespan shutdown waits for them.

    A configuration error causes lifespan startup to fail. If the server does not use the lifespan protocol, every
    request fails instead. When called outside an event loop, the constructor itself raises ValueError or TypeError for
    an invalid option.

    Args:
        app: The ASGI application to wrap.
        options: See ``concordat.adapters.ServiceOptions``.
    """

    def __init__(self, app: Application, **options: Unpack[ServiceOptions]) -> None:
        self.app = app
        # A closure keeps the signing keys out of the attributes, which a debugger or an error tracker prints.
        self._new_service: Callable[[], Service] = lambda: Service(**options)
        self._is_configured = self._has_started = False

        # A configuration error should stop the server from starting. However, Starlette constructs its middleware on
        # the event loop, during lifespan startup. If the constructor raised then, the server would assume that the
        # application does not support the lifespan protocol, and would start anyway. The error is therefore suppressed
        # if an event loop is running. ``_start`` raises it again, and ``_lifespan`` reports that startup failed.
        try:
            self._configure()
        except Exception:
            if not _is_on_event_loop():
                raise

    def _configure(self) -> None:
        self._service = self._new_service()
        if "starlette" in sys.modules:
            versions.check("starlette")
            from . import starlette

            starlette.install()
        self._is_configured = True

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._lifespan(scope, receive, send)
            return
        if not self._has_started:
            self._start(scope)

        request = await self._begin(scope, receive) if scope["type"] == "http" else None
        if isinstance(request, Reply):
            await _send_reply(send, request)
            return

        hide_header(scope)
        if request:
            await _Exchange(request, scope, receive, send).run(self.app)
        elif scope["type"] == "http":
            # Always replace the context, because asyncio can leak that of the previous request on this connection.
            with self._service.ordinary(scope["method"], _route_path(scope)) as end_waits:
                await self.app(
                    scope, receive, functools.partial(_send_ordinary, send, end_waits) if end_waits else send
                )
        else:
            with outside():
                await self.app(scope, receive, send)

    async def _lifespan(self, scope: Message, receive: Receive, send: Send) -> None:
        try:
            self._start(scope)
        except Exception as error:
            # Report the failure explicitly. If we only raised, the server would assume that the lifespan protocol is
            # unsupported, and would start anyway.
            await receive()
            await send({"type": "lifespan.startup.failed", "message": f"concordat: {error}"})
            raise
        await self.app(scope, lambda: self._delay_shutdown(receive), send)

    def _start(self, scope: Message) -> None:
        """Check the configuration once, at lifespan startup or else at the first request."""
        if not self._is_configured:
            self._configure()

        title = getattr(scope.get("app", self.app), "title", "")
        self._default_name = "" if title == "FastAPI" else title  # all services would share FastAPI's default

        self._service.check_key()
        self._service.check_holding(self._default_name, self._obstacle(scope))
        self._has_started = True

    def _obstacle(self, scope: Message) -> str:
        """Return an explanation if holds cannot work with the current middleware order, or "" otherwise."""
        # This middleware must be the outermost one (first in ``user_middleware``), or another could reject the OPTIONS
        # request that ends a hold.
        inner = [entry.cls for entry in getattr(scope.get("app", self.app), "user_middleware", ())][1:]
        if type(self) not in inner:
            return ""
        return (
            "another middleware could reject the OPTIONS request that ends the hold: call "
            "add_middleware(concordat.asgi.Middleware) after adding the others, so that it runs first"
        )

    def _begin(self, scope: Message, receive: Receive) -> Awaitable[IncomingRequest | Reply | None]:
        arrival = self._arrival(scope, receive) if Arrival.has_header(scope) else None
        return self._service.abegin(scope["method"], _route_path(scope), arrival)

    def _arrival(self, scope: Message, receive: Receive) -> Arrival:
        """Describe the request, adding the server details needed to decide whether it can use a hold."""
        loop = asyncio.get_running_loop()
        arrival = Arrival.from_asgi(scope, lambda: _read_body(receive), scope.get("app", self), loop)
        arrival.service_name, arrival.obstacle = self._default_name, self._obstacle(scope)
        if "starlette" in sys.modules:
            from . import starlette

            arrival.threads = starlette.threads()
        return arrival

    async def _delay_shutdown(self, receive: Receive) -> Message:
        """Delay the shutdown event until holds and callbacks have ended, as they need the application's pools."""
        message = await receive()
        if message["type"] == "lifespan.shutdown":
            await self._service.astop()
        return message


def _is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def _read_body(receive: Receive) -> bytes:
    parts = []
    while (message := await receive())["type"] == "http.request":
        parts.append(message.get("body", b""))
        if not message.get("more_body"):
            return b"".join(parts)
    raise ConnectionError("the caller closed the connection before the end of the request body [cancelled]")


def _encode(headers: Headers) -> list[tuple[bytes, bytes]]:
    return [(name.lower().encode(), value.encode("latin-1")) for name, value in headers]


async def _send_reply(send: Send, reply: Reply, headers: Headers = ()) -> None:
    await send({"type": "http.response.start", "status": reply.status, "headers": _encode([*reply.headers, *headers])})
    await send({"type": "http.response.body", "body": reply.body})


class _Exchange:
    """Runs one transactional request, and buffers the response until its receipts can be added."""

    def __init__(self, request: IncomingRequest, scope: Message, receive: Receive, send: Send) -> None:
        self._scope = scope
        # Servers close the connection if the application raises. This header warns the caller not to reuse it.
        self._closing = [("Connection", "close")] if scope.get("http_version") == "1.1" else []
        self._request = request
        self._receive = receive
        self._send = send
        self._buffered: list[Message] = []
        self._size = 0
        # True once the request's database work has ended. From then on, messages may go to the server.
        self._started = False
        # True if the library has sent an error response of its own. The application's messages are then discarded.
        self._replaced = False
        # The task that watches for a disconnect once the request body has been read.
        self._disconnect: asyncio.Task[Message] | None = None

    async def run(self, app: Application) -> None:
        try:
            with self._request.context():
                await app(self._scope, self.receive, self.send)
        except BaseException as error:
            if self._started:
                raise  # the server aborts the connection, which tells the caller that the response is incomplete

            # Keep a buffered error response, such as the framework's 500 page. A buffered success response would be
            # misleading after an exception, so it is replaced.
            status = self._buffered[0]["status"] if self._buffered else 0
            # If the library has already failed the run, for example after a deadlock, the exception is only a symptom.
            # The caller gets the real reason, so the server need not log the exception. The same applies to the
            # CancelledError that the library uses to interrupt a statement.
            handled = self._request.failed and isinstance(error, Exception | asyncio.CancelledError)
            await self._start(status if status >= 400 else None, () if handled else self._closing)
            await self._flush()
            if not handled:
                raise
        else:
            if not self._started:
                await self._start(self._buffered[0]["status"] if self._buffered else None)
            await self._flush()
        finally:
            if self._disconnect:
                self._disconnect.cancel()

    async def receive(self) -> Message:
        """The application's ``receive`` callable.

        After the request body, the only possible message is a disconnect. The library waits for it in the background,
        so that it can release the request's locks even if the application is not listening.
        """
        if self._disconnect:
            return await asyncio.shield(self._disconnect)
        message = await self._receive()
        if message["type"] == "http.request" and not message.get("more_body"):
            self._disconnect = asyncio.create_task(self._await_disconnect())
        return message

    async def _await_disconnect(self) -> Message:
        message = await self._receive()
        if message["type"] == "http.disconnect":
            self._request.cancel()
        return message

    async def send(self, message: Message) -> None:
        """The application's ``send`` callable, which buffers the response."""
        if not self._buffered and not self._started and message["type"] != "http.response.start":
            return await self._send(message)  # such as early hints

        self._buffered.append(message)
        self._size += len(message.get("body", b""))

        # A complete response waits until the application returns. Only a large or streamed one is sent earlier.
        if not message.get("more_body"):
            return None
        if not self._started:
            if not must_send(self._buffered_headers(), self._size):
                return None
            await self._start(self._buffered[0]["status"], streaming=True)
        return await self._flush()

    def _buffered_headers(self) -> Headers:
        """Return the response's headers, plus its trailers if they have arrived."""
        pairs = (
            [*self._buffered[0].get("headers", ()), *self._buffered[-1].get("headers", ())] if self._buffered else []
        )
        return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in pairs]

    async def _start(self, status: int | None, headers: Headers = (), *, streaming: bool = False) -> None:
        """Prepare, hold or roll back the work. Then add the receipts to the response, or send an error instead.

        ``status`` is None if the application produced no usable response. ``headers`` are added to the response.
        """
        self._started = True
        route = self._scope.get("route")
        if path := getattr(route, "path", ""):  # Starlette's path is relative to its mount, so add the handler's name
            self._request.pattern = f"{path} ({getattr(route, 'name', '')})"
        if reply := await self._request.aend(status, self._buffered_headers()):
            self._replaced = True
            await _send_reply(self._send, reply, self._closing if streaming else headers)
            return

        own = dict(_encode([*self._request.headers, *headers]))
        others = [header for header in self._buffered[0].get("headers", ()) if header[0] not in own]
        self._buffered[0] = {**self._buffered[0], "headers": [*others, *own.items()]}

    async def _flush(self) -> None:
        buffered, self._buffered = self._buffered, []
        for message in () if self._replaced else buffered:
            await self._send(message)
