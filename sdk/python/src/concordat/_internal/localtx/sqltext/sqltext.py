"""Classifies SQL statements by their text, as specified by sdk/testdata/statements.json.

Inside a distributed transaction, some statements must be emulated (SAVEPOINT), some rejected (NOTIFY, which PostgreSQL
cannot prepare), and some undone later (SET LOCAL). This module recognizes them by matching keywords. It also identifies
*plain reads*, which are queries that are very unlikely to have side effects. In PostgreSQL, each autocommit statement
normally gets its own savepoint, but consecutive plain reads can share one.

The result is only a hint: ``SELECT debit(1)`` looks like a read, but writes. The library may use the classification to
be more cautious, but never to conclude that a statement is safe to undo.

Each statement is labeled with *traits*, such as "write" or "session". They are defined in ``branch.statement``.
"""

import functools
import itertools
import re
from typing import Any, Final

from ...branch.dialect import Dialect
from ...branch.statement import UNKNOWN, Statement
from .access import find_accesses
from .quoting import Reader
from .token import Token, split

# These patterns match the *outline* of one statement: its lowercased words and symbols, each followed by a space, with
# "?" for anything quoted. For example, the outline of SELECT 'a' FROM t is "select ? from t ".
_SAVEPOINT = re.compile(r"(savepoint|release|rollback (?:work |transaction )?to) (?:savepoint )?(?P<name>.+) $")
_CONTROL = re.compile(r"(begin(?! not atomic)|start transaction|commit|rollback) ")
_POSTGRES_CONTROL = re.compile(r"(end|abort|prepare transaction|(close|reset|discard) all) ")
_READ = re.compile(r"(\( )*(select|show|with|values|table) ")
_QUERY = re.compile(r"(\( )*(select|with|values|table) ")
# In a query, DML begins only in or after a WITH clause, which may end with SEARCH ... SET a or CYCLE ... USING a.
# Elsewhere, or before these symbols, its verb is the name of a function, a column or a variable.
_WRITING_CLAUSE = re.compile(
    r" ((for|key) (update|share)|in share mode) "
    r"|([()]| (set|using) \S+) ((insert|delete) (?![(),])|update (?![),])|merge into )"
)
_CERTAIN_WRITE = re.compile(
    r"(insert|update|delete|replace|merge|truncate|call|do|load data|create|alter|drop|rename|grant|revoke|refresh) "
    r"|with .*[()] (insert into|update|delete from|merge into) |copy [^(].* from "
)
_OWN_WAIT = re.compile(r" (nowait|wait [0-9]+) ")
_SETS_MYSQL_WAIT = re.compile(r" (?:innodb_)?lock_wait_timeout :?= (default |@ @ global )?")
_NO_LIMIT = re.compile(r"\s*(default|[0.]+\s*[a-z]*)\s*")  # the values that give up the application's lock_timeout
_READS_ID = re.compile(r" (last_insert_id(?! \( [^)])|@ identity) ")
_READS_SEQUENCE = re.compile(r" ((currval|lastval) \(|previous value for) ")
_GENERATES_ID = re.compile(r" ((nextval|setval|last_insert_id) \( [^)]|next value for )")
_READS_DIAGNOSTICS = re.compile(
    r" (found_rows|row_count) \(|@ (warning|error)_count |^show (count \( \* \) )?(warnings|errors) |^get "
)

_SESSION_LOCK = re.compile(r"pg_(try_)?advisory_lock(_shared)?")
_SESSION_UNLOCK = re.compile(r"pg_advisory_(unlock|unlock_shared|unlock_all)")
_TRANSACTION_LOCK = re.compile(r"pg_(try_)?advisory_xact_lock(_shared)?")

# Special forms of SET, mapped to the setting that each one changes.
_SETTING_PHRASES = {
    "schema": "search_path",
    "names": "client_encoding",
    "time zone": "timezone",
    "xml option": "xmloption",
    "session authorization": "session_authorization",
}
# The settings that SET SESSION CHARACTERISTICS can change.
_CHARACTERISTICS = ("default_transaction_isolation", "default_transaction_read_only", "default_transaction_deferrable")
_LONGEST_CACHED_TEXT = 10_000

# The only words allowed before a parenthesis in a plain read: keywords, types and harmless built-in functions.
_PLAIN_WORDS = """
    abs all and any array array_agg as avg between bool_and bool_or by case cast char character coalesce concat count
    cube date_trunc decimal dense_rank distinct else escape except exists extract filter from greatest group grouping
    having ilike in intersect join json_agg json_build_array json_build_object jsonb_agg jsonb_build_array
    jsonb_build_object lateral least length like limit lower materialized max min not now nullif numeric offset on or
    over plainto_tsquery rank rollup round row row_number select sets setweight some statement_timestamp string_agg
    substring sum then timestamp to_json to_jsonb to_tsquery to_tsvector trim ts_rank union unnest upper using values
    varchar varying websearch_to_tsquery when where with zone
"""
PLAIN_WORDS: Final = frozenset(_PLAIN_WORDS.split())

# What drivers, pools and ORMs send around a plain read, to set up or reset its session and its local transaction.
_HOUSEKEEPING = re.compile(
    r"(begin(?! not atomic)|start transaction|commit(?! prepared)|rollback(?! prepared)|savepoint|release"
    r"|show|use|close|deallocate|discard|unlisten|reset(?! (binary|master|persist|replica|slave) )"
    r"|set(?! (statement|password|default) | (.* [,@] )?(global|persist|persist_only) )) "
)
# The further built-in functions that handed-over work may call; see sdk/testdata/handed-over-reads.json.
HANDED_OVER_WORDS = PLAIN_WORDS | frozenset(
    """
    against age array_length array_position array_to_string ascii bit_length btrim cardinality ceil ceiling
    char_length character_length chr concat_ws convert convert_tz cume_dist curdate current_database current_date
    current_schema current_setting current_time current_timestamp curtime database date date_add date_format date_part
    date_sub datediff day dayofmonth dayofweek dayofyear every exp first_value floor format from_unixtime
    generate_series group_concat hour if ifnull index initcap instr interval isnull json_array json_arrayagg
    json_contains json_extract json_object json_objectagg json_unquote json_value jsonb_array_elements
    jsonb_array_length jsonb_extract_path_text jsonb_path_exists jsonb_typeof lag last_value lead left ln localtime
    localtimestamp locate log lpad ltrim make_date make_interval match md5 minute mod month ntile octet_length overlay
    partition percent_rank percentile_cont percentile_disc pg_advisory_unlock_all position power quarter rand random
    regexp_like regexp_replace repeat replace reverse right rpad rtrim second set_config sign split_part sqrt
    starts_with stddev str_to_date strpos substr substring_index time timestampadd timestampdiff timezone to_char
    to_date to_number to_regtype to_timestamp trunc truncate unix_timestamp utc_timestamp variance version week year
    """.split()  # noqa: SIM905
)


def analyze(sql: str, dialect: Dialect, parameters: object = None, mode: str | None = None) -> Statement:
    """Classify a SQL string. Results are cached by text, so the returned object must not be modified.

    ``mode`` is the session's answer to ``quoting.select_mode``, for a statement that has ``needs_mode``.
    """
    postgres = dialect.has_postgres_syntax
    statement = _cached(sql, postgres, mode) if len(sql) <= _LONGEST_CACHED_TEXT else _analyze(sql, postgres, mode)

    # In set_config(%s, %s, true), the setting's name is a parameter, and the value of lock_timeout may be one too. Scan
    # again with the values filled in.
    if parameters and not {UNKNOWN, "lock_timeout"}.isdisjoint(statement.local + statement.session):
        return _analyze(sql, postgres, mode, parameters)
    return statement


def certainly_writes(sql: str, postgres: bool) -> bool:
    """Return whether a SQL string has a command that writes. The trait "write" also covers locks and unknown SQL."""
    return any(_CERTAIN_WRITE.match(_outline(tokens)) for tokens in split(Reader(postgres).read(sql)))


def only_reads(sql: str, postgres: bool) -> bool:
    """Return whether a SQL string has only plain reads, and commands that affect nothing but their own session."""
    reader = Reader(postgres)
    for tokens in split(reader.read(sql)):
        outline = _outline(tokens)
        if not (_QUERY.match(outline) or _HOUSEKEEPING.match(outline)) or _WRITING_CLAUSE.search(outline):
            return False
        if " into " in outline or " next value for " in outline or not _only_calls(HANDED_OVER_WORDS, tokens):
            return False
    return not reader.may_hide_write


def _outline(tokens: list[Token]) -> str:
    return " ".join([token.keyword or "?" for token in tokens]) + " "


def _analyze(sql: str, postgres: bool, mode: str | None, parameters: object = None) -> Statement:
    reader = Reader(postgres, mode)
    statements = split(reader.read(sql))
    lowered = sql.lower()
    result = Statement(
        text=sql,
        mentions_isolation="isolation" in lowered,
        mentions_read_only="only" in lowered,
        is_plain_read=postgres and bool(statements),
    )

    for tokens in statements:
        outline = _outline(tokens)
        result.is_plain_read = result.is_plain_read and _only_queries(tokens, outline)
        savepoint = _SAVEPOINT.match(outline)
        if len(statements) == 1:
            result.outline = outline
        if savepoint:
            name = tokens[-1].text  # MariaDB and MySQL ignore its case even if it is quoted
            has_literal_name = " " not in savepoint["name"] and "%" not in name
            if len(statements) == 1 and has_literal_name:
                result.savepoint = (tokens[0].text, name if postgres else name.lower())
            else:
                result.traits.add("untracked-savepoint")
            continue

        if _CONTROL.match(outline):
            result.traits.add("control")
        if _OWN_WAIT.search(outline):
            result.traits.add("own-wait")
        if _READS_ID.search(outline):
            result.traits.add("reads-id")
        if _READS_SEQUENCE.search(outline):
            result.traits.add("reads-sequence")
        if _GENERATES_ID.search(outline):
            result.traits.add("generates-id")

        # Nothing can come between the statements of one string, so only the first is at risk.
        if not postgres and tokens is statements[0] and _READS_DIAGNOSTICS.search(outline):
            result.traits.add("reads-diagnostics")

        if postgres:
            bound = [_bind(token, sql, parameters) for token in tokens] if parameters else tokens
            _read_postgres(result, bound, outline, reader)
        else:
            _read_mysql(result, tokens, outline)

    result.needs_mode = reader.needs_mode
    if reader.may_hide_write:
        result.traits.add("write")

    # To keep an advisory lock until the global commit, the library acquires it a second time before the application
    # unlocks it. That is impossible if a single SQL string both locks and unlocks, so the string gets the
    # "session-lock" trait and is rejected.
    if {"advisory-lock", "advisory-unlock"} <= result.traits:
        result.traits.add("session-lock")
    result.is_plain_read &= not result.traits
    return result


_cached = functools.lru_cache(maxsize=1024)(_analyze)


def _looks_like_read(outline: str) -> bool:
    return bool(_READ.match(outline)) and not _WRITING_CLAUSE.search(outline)


def _only_queries(tokens: list[Token], outline: str) -> bool:
    """Return whether a statement is a query that has no INTO clause and calls only functions in PLAIN_WORDS."""
    return bool(_QUERY.match(outline)) and " into " not in outline and _only_calls(PLAIN_WORDS, tokens)


def _only_calls(functions: frozenset[str], tokens: list[Token]) -> bool:
    # Look at each function's name and the tokens before it. count() and pg_catalog.count() are built in, but
    # app.count() could do anything.
    for _, first_argument in _calls(tokens):
        *before, name = [token.keyword for token in tokens[max(0, first_argument - 5) : first_argument - 1]]
        is_unqualified = before[-1:] != ["."]
        is_in_catalog = before[-2:] == ["pg_catalog", "."] and before[-3:-2] != ["."]
        if name not in functions or not (is_unqualified or is_in_catalog):
            return False
    return True


def _calls(tokens: list[Token]) -> list[tuple[str, int]]:
    """Return the name of each function that is called, and the index of its first argument."""
    return [
        (tokens[i - 1].text.lower(), i + 1)
        for i, token in enumerate(tokens)
        if token.keyword == "(" and i > 0 and tokens[i - 1].kind in ("word", "name")
    ]


def _read_mysql(result: Statement, tokens: list[Token], outline: str) -> None:
    """Add the traits of one MariaDB or MySQL statement to ``result``."""
    result.accesses += find_accesses(tokens, outline)
    if outline.startswith("xa "):
        result.traits.add("control")
    if outline.startswith("lock ") or any(name == "get_lock" for name, _ in _calls(tokens)):
        result.traits.add("session-lock")
    if outline.startswith("set "):
        for default in _SETS_MYSQL_WAIT.findall(outline):
            _note_lock_timeout(result, bool(default) and not outline.startswith("set statement "))

    # MariaDB's SET STATEMENT ... FOR is not an ordinary SET, because it runs another statement, which may write. Any
    # statement can change the session by assigning a user variable with ":=" or "INTO @".
    only_sets = outline.startswith(("set ", "use ")) and not outline.startswith("set statement ")
    if only_sets or " := " in outline or " into @ " in outline:
        result.traits.add("session")
    if not only_sets and not _looks_like_read(outline):
        result.traits.add("write")


def _read_postgres(result: Statement, tokens: list[Token], outline: str, reader: Reader) -> None:
    """Add the traits and the changed settings of one PostgreSQL statement to ``result``."""
    if _POSTGRES_CONTROL.match(outline):
        result.traits.add("control")
    elif not _read_command(result, tokens) and not _looks_like_read(outline):
        result.traits.add("write")
    _read_calls(result, tokens)

    # The body of a DO block is a string literal. Scan it too, at every position where a command can start.
    if outline.startswith("do "):
        for literal in (token for token in tokens if token.kind == "literal"):
            body = reader.read(literal.text)
            _read_calls(result, body)
            for i, token in enumerate(body[:-1]):
                if token.keyword in (";", "begin", "then", "else", "loop"):
                    _read_command(result, body[i + 1 :])


def _read_command(result: Statement, tokens: list[Token]) -> bool:
    """If the tokens start with SET, RESET or a notification command, record its traits and return True."""
    verb = tokens[0].keyword
    if verb in ("notify", "listen", "unlisten"):
        result.traits.add("notify")
        return True
    if [token.keyword for token in tokens[:2]] == ["set", "constraints"]:
        _read_set_constraints(result, [token.keyword for token in tokens[2:]])
    if verb not in ("set", "reset") or len(tokens) < 2 or tokens[1].keyword in ("constraints", "transaction"):
        return False

    # Remove the optional scope (LOCAL or SESSION) before the setting's name. In SET SESSION AUTHORIZATION and in dotted
    # names such as local.tenant, the first word is part of the name and must be kept. The two empty strings make it
    # safe to look ahead.
    words = [token.text.lower() for token in tokens[1:]] + ["", ""]
    has_scope = words[0] in ("local", "session") and words[1] not in ("authorization", ".")
    scope = words.pop(0) if has_scope else "session"

    if words[:2] == ["characteristics", "as"]:
        for name in _CHARACTERISTICS:
            _note_setting(result, name, scope == "local")
        return True

    # A dotted name, such as app.tenant, consists of several tokens.
    length = 1
    while words[length : length + 1] == ["."]:
        length += 2
    name = "".join(words[:length])
    _note_setting(
        result, _SETTING_PHRASES.get(" ".join(words[:2])) or _SETTING_PHRASES.get(name, name), scope == "local"
    )
    if name == "lock_timeout":
        value = "default" if verb == "reset" else "".join(words[2:]).partition(";")[0]
        _note_lock_timeout(result, bool(_NO_LIMIT.fullmatch(value)))
    return True


def _read_set_constraints(result: Statement, words: list[str]) -> None:
    """Report SET CONSTRAINTS ... IMMEDIATE as a setting, so that the routines can first deal with earlier triggers."""
    if "immediate" in itertools.takewhile(lambda word: word != ";", words):
        name = "concordat.all_constraints" if words[0] == "all" else "concordat.named_constraints"
        _note_setting(result, name, local=True)


def _read_calls(result: Statement, tokens: list[Token]) -> None:
    """Record calls to the PostgreSQL functions that notify, take advisory locks or change settings."""
    for name, start in _calls(tokens):
        if name == "pg_notify":
            result.traits.add("notify")
        elif _SESSION_LOCK.fullmatch(name):
            result.traits.add("advisory-lock")
        elif _SESSION_UNLOCK.fullmatch(name):
            result.traits.add("advisory-unlock")
        elif _TRANSACTION_LOCK.fullmatch(name):
            result.traits.add("write")
            result.names_transaction_lock = True
        elif name == "set_config":
            _read_set_config(result, _arguments(tokens[start:]))


def _read_set_config(result: Statement, arguments: list[list[Token]]) -> None:
    """Record a call to set_config(name, value, is_local). If its scope is not a constant, assume both scopes."""
    name, is_local = _constant(arguments[0]), _constant(arguments[-1])
    if name == "lock_timeout" and len(arguments) == 3:
        _note_lock_timeout(result, bool(_NO_LIMIT.fullmatch(_constant(arguments[1]))))
    if is_local in ("true", "t", "on", "yes", "y", "1"):
        _note_setting(result, name, local=True)
    elif is_local in ("false", "f", "off", "no", "n", "0"):
        _note_setting(result, name, local=False)
    else:
        result.traits.add("session")
        _note_setting(result, UNKNOWN, local=True)


def _note_setting(result: Statement, name: str, local: bool) -> None:
    if not re.fullmatch(r"[a-z0-9_.$]+", name):  # the name will be embedded in a SQL literal
        name = UNKNOWN

    names = result.local if local else result.session
    if name not in names:
        names.append(name)
    if not local:
        result.traits.add("session")


def _note_lock_timeout(result: Statement, is_default: bool) -> None:
    """Record a change of the session's lock timeout, to its default or to a limit of the application."""
    result.traits.discard("default-wait")
    result.traits.add("default-wait" if is_default else "own-wait")


def _arguments(tokens: list[Token]) -> list[list[Token]]:
    """Split an argument list at its top-level commas, stopping at the closing parenthesis."""
    arguments: list[list[Token]] = [[]]
    depth = 0
    for token in tokens:
        depth += (token.keyword in ("(", "[")) - (token.keyword in (")", "]"))
        if depth < 0:
            break
        if depth == 0 and token.keyword == ",":
            arguments.append([])
        else:
            arguments[-1].append(token)
    return arguments


def _constant(argument: list[Token]) -> str:
    """Return the lowercased value of a literal with an optional cast, or UNKNOWN for any other expression."""
    is_simple = len(argument) == 1 or (len(argument) == 3 and argument[1].keyword == "::")
    if is_simple and (argument[0].kind == "literal" or argument[0].keyword in ("true", "false")):
        return argument[0].text.lower()
    return UNKNOWN


def _bind(token: Token, sql: str, parameters: Any) -> Token:
    """Replace a psycopg or asyncpg placeholder with its value."""
    if token.kind != "parameter":
        return token

    key: int | str
    if token.text.startswith("$"):
        key = int(token.text[1:]) - 1
    elif token.text.startswith("%("):
        key = token.text[2:-2]
    else:
        # The index of a positional %s is the number of placeholders before it.
        key = sql[: token.position].replace("%%", "").count("%")

    try:
        value = parameters[key]
    except LookupError, TypeError:  # leave it to the driver to report the missing parameter
        return token
    return Token("literal", str(value), token.position) if type(value) in (str, bool, int) else token
