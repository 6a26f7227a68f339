"""Tests that wrapped objects keep the application's configuration and instrumentation (L12)."""

import asyncio
import copy
import functools
import io
import pickle
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock, patch

import httpx
import httpx2
import psycopg
import psycopg2.extensions  # type: ignore[import-untyped]
import pymysql  # type: ignore[import-untyped]
import pytest
import requests
import sqlalchemy
from django.db import connections
from psycopg.rows import scalar_row
from pymysql import cursors
from support import answer, handle, named, receipts
from test_postgres import Call, Server

import concordat
import concordat.httpx
import concordat.requests
import concordat.sqlalchemy
import concordat.testing
from concordat._internal.adapters import dbapi
from concordat._internal.adapters.sqlalchemy.engines import PooledConnection
from concordat._internal.branch.driver import query
from concordat.adapters import Service

RECEIPT = "shop=id:Run45678:qualifier"


def instrumented(target: type, name: str) -> Any:
    """Replace a method of a class with one that counts its calls, as a tracer does."""
    return patch.object(target, name, autospec=True, side_effect=getattr(target, name))


def reply_headers(request: Any) -> dict[str, str]:
    header = request.headers.get("Concordat-Transaction")
    return answer(request.method, header, f"1 {RECEIPT}") if header else {}


def mock_service(package: Any) -> Any:
    return package.MockTransport(lambda request: package.Response(200, headers=reply_headers(request)))


class ServiceAdapter(requests.adapters.HTTPAdapter):
    def send(self, request: Any, *args: Any, **options: Any) -> requests.Response:
        self.request = request
        self.options = options
        response = requests.Response()
        response.status_code, response.raw = 200, io.BytesIO()
        response.headers.update(reply_headers(request))
        return response


@pytest.fixture
def session() -> requests.Session:
    session = requests.Session()
    session.mount("http://", ServiceAdapter())
    return concordat.requests.wrap(session)


@pytest.mark.parametrize("name", ["request", "send", "get_adapter"])
def test_requests_calls_later_instrumentation(session: requests.Session, name: str) -> None:
    with instrumented(requests.Session, name) as method:
        session.post("http://other")
        assert method.call_count == 1
        assert receipts(handle(lambda: session.post("http://other"))) == f"1 {RECEIPT}"
        assert method.call_count == 2

    session.post("http://other")
    assert method.call_count == 2


def test_a_mock_of_a_method_gets_the_same_arguments_as_without_the_wrapper(session: requests.Session) -> None:
    request = requests.Request("GET", "http://other").prepare()
    with patch.object(requests.Session, "send") as send:
        session.send(request, timeout=1)
    send.assert_called_once_with(request, timeout=1)


def test_a_method_that_was_replaced_on_the_object_is_kept() -> None:
    session = requests.Session()
    vars(session)["send"] = send = Mock()
    assert concordat.requests.wrap(session).get("http://other") is send.return_value


def test_requests_keeps_its_settings_in_a_transaction(session: requests.Session) -> None:
    adapter: Any = session.adapters["http://"]
    settings: dict[str, Any] = {"stream": False, "verify": "ca.pem", "cert": "me.pem", "proxies": {"http": "http://p"}}

    def call() -> None:
        session.trust_env = False
        session.post("http://other", **settings)
        assert settings.items() <= adapter.options.items()

        joining: Any = session.get_adapter("http://other")
        joining.max_retries = 7
        joining.send(requests.Request("GET", "http://other").prepare(), True, 3, "other.pem")
        assert (adapter.options["stream"], adapter.options["timeout"]) == (True, (3, 3))
        assert (adapter.options["verify"], adapter.max_retries) == ("other.pem", 7)

    assert receipts(handle(call)) == f"1 {RECEIPT}"


@pytest.mark.parametrize("package", [httpx, httpx2])
@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
@pytest.mark.parametrize("name", ["send", "_transport_for_url"])
def test_httpx_calls_later_instrumentation(package: Any, kind: str, name: str) -> None:
    client = concordat.httpx.wrap(getattr(package, kind)(transport=mock_service(package)))

    def call() -> object:
        response = client.post("http://other")
        return asyncio.run(response) if kind == "AsyncClient" else response

    def traced(self: object, *args: Any, **options: Any) -> Any:
        seen.append(self)
        return original(self, *args, **options)

    seen: list[object] = []
    original = getattr(type(client), name)
    with patch.object(type(client), name, traced):
        call()
        assert receipts(handle(call)) == f"1 {RECEIPT}"
    assert seen.count(client) == 2


def basic_auth(user: str) -> str:
    request = next(httpx.BasicAuth(user, "").auth_flow(httpx.Request("GET", "http://other")))
    return request.headers["Authorization"]


@pytest.mark.parametrize("package", [httpx, httpx2])
@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_a_copy_of_an_httpx_client_has_its_own_credentials_and_propagates(package: Any, kind: str) -> None:
    sent = []

    def service(request: Any) -> Any:
        sent.append(request.headers["Authorization"])
        return package.Response(200, headers=reply_headers(request))

    def call(client: Any) -> object:
        response = client.post("http://other")
        return asyncio.run(response) if kind == "AsyncClient" else response

    original = concordat.httpx.wrap(getattr(package, kind)(transport=package.MockTransport(service), auth=("ann", "")))
    second = copy.copy(original)
    second.auth = ("bob", "")
    third = concordat.httpx.wrap(copy.copy(second))
    third.auth = ("eve", "")

    for client, user in (original, "ann"), (second, "bob"), (third, "eve"):
        sent.clear()
        call(client)
        assert receipts(handle(functools.partial(call, client))) == f"1 {RECEIPT}"
        assert sent == [basic_auth(user)] * 2


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda session: pickle.loads(pickle.dumps(session))])
def test_a_copy_of_a_session_has_its_own_credentials_and_propagates(
    session: requests.Session, duplicate: Callable[[requests.Session], Any]
) -> None:
    session.auth = ("ann", "")
    other = duplicate(session)
    adapter: Any = other.adapters["http://"]
    other.auth = ("bob", "")

    assert type(other) is requests.Session
    assert receipts(handle(lambda: other.post("http://other"))) == f"1 {RECEIPT}"
    assert adapter.request.headers["Authorization"] == basic_auth("bob")


def test_a_copy_keeps_a_method_that_was_replaced_on_the_object() -> None:
    client = httpx.Client()
    vars(client)["send"] = send = Mock()
    assert copy.copy(concordat.httpx.wrap(client)).get("http://other") is send.return_value


@pytest.mark.parametrize("name", ["do_begin", "set_isolation_level"])
def test_an_engine_calls_later_instrumentation(name: str) -> None:
    with concordat.testing.enable():
        engine = concordat.sqlalchemy.wrap(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool))

    with (
        instrumented(type(engine.dialect), name) as method,
        instrumented(sqlalchemy.NullPool, "connect") as connect,
        engine.connect() as connection,
    ):
        connection.execution_options(isolation_level="SERIALIZABLE").begin()
        assert (method.call_count, connect.call_count) == (1, 1)


def test_a_dialect_still_takes_keyword_arguments() -> None:
    engine = concordat.sqlalchemy.wrap(sqlalchemy.create_engine("postgresql+psycopg://"))
    driver = Mock()
    engine.dialect.set_isolation_level(dbapi_connection=driver, level="AUTOCOMMIT")
    assert driver.autocommit is True


def test_django_calls_later_instrumentation() -> None:
    with instrumented(type(connections), "create_connection") as create:
        wrapper = connections.create_connection("default")

    with instrumented(type(connections["apart"]), "connect") as connect:
        wrapper.ensure_connection()
        wrapper.connection.close()
    assert (create.call_count, connect.call_count) == (1, 1)


@pytest.fixture
def call() -> Iterator[Call]:
    call = Call(Service(incoming="accept"), Server())
    yield call
    call.incoming.end(500)


class StreamedCursor(cursors.SSDictCursor):  # type: ignore[misc]
    pass


@pytest.mark.parametrize(
    ("asked", "given"),
    [
        (cursors.DictCursor, cursors.DictCursor),
        (cursors.SSCursor, cursors.Cursor),
        (cursors.SSDictCursor, cursors.DictCursor),
        (StreamedCursor, cursors.DictCursor),
    ],
)
def test_a_mysql_cursor_is_buffered_and_keeps_its_row_type(call: Call, asked: type, given: type) -> None:
    proxy = call.connection
    proxy._driver = pymysql.Connection(defer_connect=True, ssl_disabled=True)
    assert type(proxy.cursor(asked)._cursor) is given
    assert type(proxy.cursor(cursor=asked)._cursor) is given

    proxy._driver.cursorclass = asked
    assert type(proxy.cursor()._cursor) is given


def test_a_postgres_cursor_is_buffered_and_keeps_its_row_type(call: Call) -> None:
    proxy = call.connection
    proxy._driver = driver = Mock(["cursor"])

    proxy.cursor("name", dict, True)
    driver.cursor.assert_called_with(None, dict)
    proxy.cursor(name="name", withhold=True, scrollable=True, row_factory=dict)
    driver.cursor.assert_called_with(row_factory=dict)


def test_a_checkout_chooses_its_cursors_without_affecting_the_others(call: Call) -> None:
    proxy: Any = call.connection

    proxy._driver = pymysql.Connection(defer_connect=True, ssl_disabled=True)
    proxy.cursorclass = cursors.SSDictCursor
    assert type(proxy.cursor()._cursor) is cursors.DictCursor
    assert proxy._driver.cursorclass is cursors.Cursor
    del proxy.cursorclass

    proxy._driver = like_psycopg2 = Mock(["cursor"])
    proxy.cursor_factory = factory = Mock()
    proxy.cursor()
    like_psycopg2.cursor.assert_called_with(cursor_factory=factory)

    proxy._driver = like_psycopg = Mock(["cursor"], row_factory=tuple)
    like_psycopg.cursor = lambda row_factory: Mock(row_factory=row_factory)
    proxy.row_factory = dict
    assert proxy.cursor()._cursor is factory.return_value
    factory.assert_called_with(like_psycopg, row_factory=dict)
    assert like_psycopg.row_factory is tuple


def test_a_connection_can_be_made_read_only_as_in_psycopg2(call: Call) -> None:
    proxy = call.connection
    proxy.readonly = True
    assert proxy.begin().read_only


def test_the_library_reads_tuples_whatever_the_row_factory() -> None:
    cursor = Mock(psycopg.Cursor, row_factory=scalar_row)
    cursor.fetchall = lambda: [cursor.row_factory(cursor)(["shop=id", 7])]
    assert query(Mock(cursor=lambda: cursor), "SELECT") == [("shop=id", 7)]


def test_a_procedure_takes_keyword_arguments(call: Call) -> None:
    def callproc(procname: str, args: object = ()) -> object:
        return procname, args

    vars(call.connection._driver)["callproc"] = callproc
    assert call.connection.cursor().callproc("p", args=[1]) == ("p", [1])


def test_a_template_string_is_inspected(call: Call) -> None:
    cursor = dbapi.Cursor(call.connection, Mock(adapters=psycopg.adapters, connection=None), Mock())
    with pytest.raises(concordat.RollbackOnlyError, match=named("transaction-control")):
        cursor.execute(t"SELECT {1}; COMMIT")


# The members that a proxy leaves to the driver, because they neither write nor affect the transaction.
FORWARDED_BY_CONNECTION = """
    DataError DatabaseError Error IntegrityError InterfaceError InternalError NotSupportedError OperationalError
    ProgrammingError Warning adapters add_notice_handler add_notify_handler affected_rows async async_ binary_types
    broken cancel cancel_safe character_set_name closed connection deferrable dsn encoding escape fileno get_autocommit
    get_backend_pid get_dsn_parameters get_host_info get_native_connection get_parameter_status get_proto_info
    get_server_info get_transaction_status info insert_id isexecuting kill literal next_result notices notifies open
    cursor_factory pgconn_ptr ping poll protocol_version remove_notice_handler remove_notify_handler server_version
    set_deferrable show_warnings status string_types thread_id wait write_packet xid
"""
FORWARDED_BY_CURSOR = """
    adapters arraysize binary_types cast closed description fetchall fetchmany fetchone format itersize lastrowid
    max_stmt_length mogrify name nextset pgresult pgresult_ptr query results row_factory rowcount rownumber scroll
    scrollable set_result setinputsizes setoutputsize setoutputsizes statusmessage string_types typecaster
    tzinfo_factory withhold
"""


def unhandled(drivers: list[type], proxy: object, *known: str) -> set[str]:
    members = {name for driver in drivers for name in dir(driver) if not name.startswith("_")}
    return members - {*dir(proxy), *known}


def test_no_member_of_a_driver_is_forwarded_unreviewed(call: Call) -> None:
    """The proxies forward what they do not know, so SQL from a new method would bypass their checks."""
    drivers = [psycopg.Connection, psycopg2.extensions.connection, pymysql.Connection]
    intercepted = [*dbapi._REFUSED_METHODS, *dbapi._RAW_METHODS, *dbapi._SESSION_METHODS]
    assert not unhandled(drivers, call.connection, *intercepted, *FORWARDED_BY_CONNECTION.split())

    assert not unhandled([sqlalchemy.PoolProxiedConnection], PooledConnection, "info", "is_valid", "record_info")

    drivers = [psycopg.Cursor, psycopg2.extensions.cursor, cursors.Cursor]
    intercepted = ["connection", "callproc", *dbapi._COPY_METHODS]
    assert not unhandled(drivers, call.connection.cursor(), *intercepted, *FORWARDED_BY_CURSOR.split())


@pytest.mark.parametrize("name", ["set_session", "set_isolation_level", "set_read_only", "reset"])
def test_a_method_that_would_change_the_shared_transaction_is_refused(call: Call, name: str) -> None:
    call.connection._driver = Mock()
    with pytest.raises(concordat.Error, match=named("unsupported-driver-feature")):
        getattr(call.connection, name)()
