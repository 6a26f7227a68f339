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
from collections.abc import Iterator
from typing import Any, Final

from ...branch.dialect import Dialect
from ...branch.statement import UNKNOWN, Statement
from .access import find_accesses
from .quoting import Reader
from .tables import describe_read, find_targets
from .token import Token, keyword_at, name_at, split

# These patterns match the *outline* of one statement: its lowercased words and symbols, each followed by a space, with
# "?" for anything quoted. For example, the outline of SELECT 'a' FROM t is "select ? from t ".
_SAVEPOINT = re.compile(r"(savepoint|release|rollback (?:work |transaction )?to) (?:savepoint )?(?P<name>.+) $")
_CONTROL = re.compile(r"(begin(?! not atomic)|start transaction|commit|rollback) ")
_POSTGRES_CONTROL = re.compile(r"(end|abort|prepare transaction \?|(close|reset|discard) all) ")
_READ = re.compile(r"(\( )*(select|show|with|values|table) ")
_QUERY = re.compile(r"(\( )*(select|with|values|table) ")
_LOCKS_ROWS = r"(for|for key|no key) (update|share)|in share mode"
_LOCKING_CLAUSE = re.compile(rf" ({_LOCKS_ROWS}) ")
# In a query, DML begins only in or after a WITH clause, which may end with SEARCH ... SET a or CYCLE ... USING a.
# Elsewhere, or before these symbols, its verb is the name of a function, a column or a variable.
_NESTED_DML = re.compile(r"([()]| (set|using) [^\s.@]+) ((insert|delete) (?![(),])|update (?![),])|merge into )")
_INTO_TABLE = re.compile(r" into (?<! \. into )(?<! as into )")
_CERTAIN_WRITE = re.compile(
    r"(insert|update|delete|replace|merge|truncate|call|do|load data|create|alter|drop|rename|grant|revoke|refresh) "
    r"|with .*[()] (insert into|update|delete from|merge into) |copy [^(].* from "
)
# NOWAIT and WAIT are keywords only in DDL and after a request for a lock. Elsewhere they are names.
_MAY_WAIT = re.compile(rf"^(alter|create|drop|lock|optimize|rename|truncate) | (lock|{_LOCKS_ROWS}) ")
_OWN_WAIT = re.compile(r" (nowait(?<! \. nowait)|wait ([0-9]+|\?)) ")
_NO_LIMIT = re.compile(r"\s*(default|[0.]+(\s*[a-z]+)?)\s*")  # the values that give up the application's lock_timeout
_SECTION = re.compile(r"(?<! \.)(?<! as) (declare|begin)(?= )")  # of a PL/pgSQL block
_SHOWS_DIAGNOSTICS = re.compile(r"show (count \( \* \) )?(warnings|errors) |get ")
_ASSIGNS_USER_VARIABLE = re.compile(r" ([@.] \S+ :=|into @) ")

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
_DEEPEST_BLOCK = 4  # limits the scanning of DO blocks within DO blocks, because each level reads its text again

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
_MYSQL_PLAIN_WORDS = """
    abs against all and any as avg between bin_to_uuid binary by case cast ceil char char_length coalesce concat
    concat_ws convert convert_tz count curdate current_date current_timestamp date date_add date_format date_sub
    datediff datetime day decimal dense_rank distinct else escape except exists extract field find_in_set floor from
    from_unixtime greatest group_concat having hex if ifnull in index instr intersect isnull join json_array
    json_arrayagg json_contains json_extract json_length json_object json_unquote key lateral least left length like
    limit locate lower match max min month not now nullif on or over partition rank replace right round row row_number
    select some substr substring sum then timestamp timestampdiff trim unhex union unix_timestamp upper using
    utc_timestamp uuid_to_bin when where year
"""
MYSQL_PLAIN_WORDS: Final = frozenset(_MYSQL_PLAIN_WORDS.split())

# What drivers, pools and ORMs send around a plain read, to set up or reset its session and its local transaction.
_HOUSEKEEPING = re.compile(
    r"(begin(?! not atomic)|start transaction|commit(?! prepared)|rollback(?! prepared)|savepoint|release"
    r"|show|use|close|deallocate|discard|unlisten|reset(?! (binary|master|persist|replica|slave) (?!\.))"
    r"|set(?! (statement|password|default) [^.]"
    r"|( .* ,)? (@ @ (global|persist|persist_only) |(global|persist|persist_only) [^.,]))) "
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
        if not (_QUERY.match(outline) or _HOUSEKEEPING.match(outline)):
            return False
        if _LOCKING_CLAUSE.search(outline) or _NESTED_DML.search(outline):
            return False
        if " into " in outline or " next value for " in outline or not _only_calls(HANDED_OVER_WORDS, tokens):
            return False
    return not reader.may_hide_write


def _outline(tokens: list[Token]) -> str:
    return " ".join([token.keyword or "?" for token in tokens]) + " "


def _analyze(sql: str, postgres: bool, mode: str | None, parameters: object = None) -> Statement:
    reader = Reader(postgres, mode)
    all_tokens = reader.read(sql)
    statements = split(all_tokens)
    bound_statements = split(_bind(all_tokens, sql, parameters)) if parameters else statements
    lowered = sql.lower()
    result = Statement(
        text=sql,
        mentions_isolation="isolation" in lowered,
        mentions_read_only="only" in lowered,
        is_plain_read=postgres and bool(statements),
    )

    for tokens, bound in zip(statements, bound_statements, strict=True):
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
        result.targets |= find_targets(tokens, sql)
        if postgres:
            _read_postgres(result, bound, outline, reader)
        else:
            _read_mysql(result, tokens, outline, is_first=tokens is statements[0])

    result.local, result.session = list(dict.fromkeys(result.local)), list(dict.fromkeys(result.session))
    result.needs_mode = reader.needs_mode
    if reader.may_hide_write:
        result.traits.add("write")

    # To keep an advisory lock until the global commit, the library acquires it a second time before the application
    # unlocks it. That is impossible if a single SQL string both locks and unlocks, so the string gets the
    # "session-lock" trait and is rejected.
    if {"advisory-lock", "advisory-unlock"} <= result.traits:
        result.traits.add("session-lock")
    result.is_plain_read &= not result.traits
    if len(statements) == 1 and (result.is_plain_read if postgres else _is_plain_in_mysql(result, statements[0])):
        result.read = describe_read(statements[0])
    return result


_cached = functools.lru_cache(maxsize=1024)(_analyze)


def _looks_like_read(outline: str) -> bool:
    return bool(_READ.match(outline)) and not _NESTED_DML.search(outline)


def _only_queries(tokens: list[Token], outline: str) -> bool:
    """Return whether a statement is a query that has no INTO clause and calls only functions in PLAIN_WORDS."""
    return bool(_QUERY.match(outline)) and " into " not in outline and _only_calls(PLAIN_WORDS, tokens)


def _is_plain_in_mysql(statement: Statement, tokens: list[Token]) -> bool:
    outline = statement.outline
    if statement.traits or statement.accesses != ["read"] or " into " in outline or " @ " in outline:
        return False
    return bool(_QUERY.match(outline)) and _only_calls(MYSQL_PLAIN_WORDS, tokens) and " pg_catalog . " not in outline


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


def _read_clauses(result: Statement, outline: str, functions: set[str]) -> None:
    """Record the clauses and calls that mean the same in every database, wherever they are in a statement."""
    if _LOCKING_CLAUSE.search(outline):
        result.traits.add("write")
    if "wait " in outline and (lock := _MAY_WAIT.search(outline)) and _OWN_WAIT.search(outline, lock.end() - 1):
        result.traits.add("own-wait")
    if not functions.isdisjoint(("currval", "lastval")) or " previous value for " in outline:
        result.traits.add("reads-sequence")
    if not functions.isdisjoint(("nextval", "setval")) or " next value for " in outline:
        result.traits.add("generates-id")


def _read_mysql(result: Statement, tokens: list[Token], outline: str, is_first: bool) -> None:
    """Add the traits of one MariaDB or MySQL statement to ``result``."""
    calls = _calls(tokens)
    functions = {name for name, _ in calls}
    variables = {_system_variable(tokens, i) for i in range(len(tokens))} if " @ @ " in outline else set()
    _read_clauses(result, outline, functions)
    result.accesses += find_accesses(tokens, outline)

    if outline.startswith("xa "):
        result.traits.add("control")
    if outline.startswith("lock ") or "get_lock" in functions:
        result.traits.add("session-lock")
    if outline.startswith("set "):
        _read_mysql_lock_timeouts(result, tokens)

    for name, first_argument in calls:
        if name == "last_insert_id":
            result.traits.add("reads-id" if keyword_at(tokens, first_argument) == ")" else "generates-id")
    if variables & {"last_insert_id", "identity"}:
        result.traits.add("reads-id")

    # Nothing can come between the statements of one string, so only the first is at risk.
    counts = functions & {"found_rows", "row_count"} or variables & {"warning_count", "error_count"}
    if is_first and (counts or _SHOWS_DIAGNOSTICS.match(outline)):
        result.traits.add("reads-diagnostics")

    # MariaDB's SET STATEMENT ... FOR is not an ordinary SET, because it runs another statement, which may write. Any
    # statement can change the session by assigning a user variable with ":=" or "INTO @".
    only_sets = outline.startswith(("set ", "use ")) and not outline.startswith("set statement ")
    if only_sets or _ASSIGNS_USER_VARIABLE.search(outline):
        result.traits.add("session")
    if not only_sets and not _looks_like_read(outline):
        result.traits.add("write")


def _system_variable(tokens: list[Token], index: int) -> str:
    """Return the name at an index if it is that of a session's system variable, as in @@name or @@session.name."""
    has_scope = keyword_at(tokens, index - 1) == "." and keyword_at(tokens, index - 2) in ("session", "local")
    start = index - 2 if has_scope else index
    return name_at(tokens, index) if keyword_at(tokens, start - 2) == keyword_at(tokens, start - 1) == "@" else ""


def _read_mysql_lock_timeouts(result: Statement, tokens: list[Token]) -> None:
    """Record the assignments of a SET statement to the session's lock timeouts."""
    for i in range(len(tokens)):
        if name_at(tokens, i) not in ("innodb_lock_wait_timeout", "lock_wait_timeout"):
            continue
        is_target = keyword_at(tokens, i - 1) in ("set", ",", "session", "local", "statement")
        if (is_target or _system_variable(tokens, i)) and keyword_at(tokens, i + 1) in ("=", ":="):
            is_default = _outline(tokens[i + 2 : i + 5]).startswith(("default ", "@ @ global "))
            _note_lock_timeout(result, is_default and tokens[1].keyword != "statement")


def _read_postgres(result: Statement, tokens: list[Token], outline: str, reader: Reader) -> None:
    """Add the traits and the changed settings of one PostgreSQL statement to ``result``."""
    if not _READ.match(outline):
        _read_command(result, tokens, reader, depth=0)
    elif _NESTED_DML.search(outline) or _INTO_TABLE.search(outline):
        result.traits.add("write")
    _read_calls(result, tokens, outline)


def _read_command(result: Statement, tokens: list[Token], reader: Reader, depth: int) -> None:
    """Classify a PostgreSQL statement that is no query. ``depth`` is the number of DO blocks around it."""
    verb = tokens[0].keyword
    if _POSTGRES_CONTROL.match(_outline(tokens[:3])):
        result.traits.add("control")
    elif verb in ("notify", "listen", "unlisten"):
        result.traits.add("notify")
    elif verb in ("set", "reset"):
        _read_set(result, tokens)
    else:
        result.traits.add("write")

    # The body of a DO block is a string literal that contains more code.
    if verb == "do" and depth < _DEEPEST_BLOCK:
        for body in (token.text for token in tokens if token.kind == "literal"):
            _read_block(result, reader.read(body), reader, depth + 1)


def _read_block(result: Statement, body: list[Token], reader: Reader, depth: int) -> None:
    declares = False  # between DECLARE and BEGIN, a piece starts with the name of a variable
    for piece in split(body):
        outline = _outline(piece)
        _read_calls(result, piece, outline)
        if command := _command_in_block(piece, declares):
            _read_command(result, command, reader, depth)
        if sections := _SECTION.findall(" " + outline):
            declares = sections[-1] == "declare"


def _command_in_block(tokens: list[Token], declares: bool) -> list[Token]:
    """Return the SET, notification or nested block at the end of a piece of PL/pgSQL, as in IF a THEN SET b = 1.

    The SET of an UPDATE is no such command, and nor is a variable or a column that has the name of one.
    """
    for i, token in enumerate(tokens[:-1]):
        if token.keyword in ("set", "reset", "notify", "listen", "unlisten", "do"):
            after = tokens[i + 1]
            may_start = (i == 0 and not declares) or keyword_at(tokens, i - 1) in ("begin", "then", "else", "loop")
            is_operand = after.kind != "symbol" and after.keyword not in ("end", "else", "when")
            if may_start and (is_operand or after.keyword == "*"):
                return tokens[i:]
    return []


def _read_set(result: Statement, tokens: list[Token]) -> None:
    """Record PostgreSQL's SET or RESET."""
    # LOCAL or SESSION gives the scope, except in SET SESSION AUTHORIZATION and in a name such as local.tenant.
    has_scope = keyword_at(tokens, 1) in ("local", "session") and keyword_at(tokens, 2) not in ("authorization", ".")
    local = has_scope and tokens[1].keyword == "local"
    rest = tokens[2:] if has_scope else tokens[1:]
    first, second = keyword_at(rest, 0), keyword_at(rest, 1)

    # Before a dot, a keyword is part of a name, as in transaction.author.
    if second == ".":
        last = 2
        while keyword_at(rest, last + 1) == ".":
            last += 2
        _note_setting(result, ".".join(name_at(rest, i) for i in range(0, last + 1, 2)), local)
    elif second == "&":  # U&"..." may contain escapes
        _note_setting(result, UNKNOWN, local)
    elif first in ("transaction", "constraints"):
        result.traits.add("write")

        # Reporting this as a setting lets the routines first deal with the deferred triggers of earlier transactions.
        if first == "constraints" and rest[-1].keyword == "immediate":
            _note_setting(
                result, "concordat.all_constraints" if second == "all" else "concordat.named_constraints", True
            )
        elif first == "constraints" and rest[-1].keyword == "deferred":  # so that the mode ends with its transaction
            _note_setting(result, "concordat.deferred_constraints", True)
    elif first == "characteristics" or (first, second) == ("session", "characteristics"):
        for name in _CHARACTERISTICS:
            _note_setting(result, name, local)
    else:
        name = _SETTING_PHRASES.get(f"{first} {second}") or _SETTING_PHRASES.get(first) or name_at(rest, 0)
        _note_setting(result, name, local)
        if name == "lock_timeout":
            value = "".join(token.text.lower() for token in rest[2:])
            _note_lock_timeout(result, tokens[0].keyword == "reset" or bool(_NO_LIMIT.fullmatch(value)))


def _read_calls(result: Statement, tokens: list[Token], outline: str) -> None:
    """Record a PostgreSQL statement's clauses, and its calls that notify, take advisory locks or change settings."""
    functions = {name for name, _ in _calls(tokens)}
    _read_clauses(result, outline, functions)

    for name in functions:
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
            for arguments in _calls_of_set_config(tokens):
                _read_set_config(result, arguments)


def _read_set_config(result: Statement, arguments: list[str]) -> None:
    """Record a call to set_config(name, value, is_local). If its scope is not a constant, assume both scopes."""
    name, value, is_local = arguments if len(arguments) == 3 else [UNKNOWN] * 3
    if name == "lock_timeout":
        _note_lock_timeout(result, bool(_NO_LIMIT.fullmatch(value)))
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

    (result.local if local else result.session).append(name)
    if not local:
        result.traits.add("session")


def _note_lock_timeout(result: Statement, is_default: bool) -> None:
    """Record a change of the session's lock timeout, to its default or to a limit of the application."""
    result.traits.discard("default-wait")
    result.traits.add("default-wait" if is_default else "own-wait")


def _calls_of_set_config(tokens: list[Token]) -> Iterator[list[str]]:
    """Yield the constant arguments of each call, with a nested call before the one that contains it."""
    opened: list[list[int]] = []  # for each open parenthesis or bracket, its index and those of the commas in it
    for i, token in enumerate(tokens):
        if token.keyword in ("(", "["):
            opened.append([i])
        elif opened and token.keyword == ",":
            opened[-1].append(i)
        elif opened and token.keyword in (")", "]"):
            bounds = [*opened.pop(), i]
            if token.keyword == ")" and name_at(tokens, bounds[0] - 1) == "set_config":
                yield [_constant(tokens, before + 1, end) for before, end in itertools.pairwise(bounds)]


def _constant(tokens: list[Token], start: int, end: int) -> str:
    """Return the lowercased value of a literal with an optional cast, or UNKNOWN for any other expression."""
    is_simple = end == start + 1 or (end == start + 3 and tokens[start + 1].keyword == "::")
    if is_simple and (tokens[start].kind == "literal" or tokens[start].keyword in ("true", "false")):
        return tokens[start].text.lower()
    return UNKNOWN


def _bind(tokens: list[Token], sql: str, parameters: Any) -> list[Token]:
    """Replace psycopg's or asyncpg's placeholders with their values."""
    bound = tokens.copy()
    position = placeholders = 0  # how many placeholders the text has before that position
    for i, token in enumerate(tokens):
        if token.kind != "parameter":
            continue

        key: int | str
        if token.text.startswith("$"):
            key = int(token.text[1:]) - 1
        elif token.text.startswith("%("):
            key = token.text[2:-2]
        else:
            placeholders += sql[position : token.position].replace("%%", "").count("%")
            key, position = placeholders, token.position

        try:
            value = parameters[key]
        except LookupError, TypeError:  # leave it to the driver to report the missing parameter
            continue
        if type(value) in (str, bool, int):
            bound[i] = Token("literal", str(value), token.position, token.end)
    return bound
