"""The properties of a SQL statement that the scanner in ``localtx.sqltext`` derives from its text.

The library uses them to reject SQL that cannot run in a distributed transaction, and to track writes, locks and changed
settings.
"""

from dataclasses import dataclass, field
from typing import Final, Literal

# The effects that can be recognized from a statement's text:
#
# - control: begins, ends or resets a transaction.
# - untracked-savepoint: has a savepoint command among other statements, or with a parameter in its name.
# - notify: uses NOTIFY or LISTEN.
# - advisory-lock, advisory-unlock: acquires or releases a session-level advisory lock in PostgreSQL.
# - session-lock: takes a lock that the library cannot keep until the global commit, such as GET_LOCK.
# - write: may write or lock rows.
# - session: changes the session's state, as SET does.
# - own-wait: sets its own limit on lock waits, as NOWAIT does.
# - default-wait: its last change of the lock timeout removes the application's limit, as RESET does.
# - reads-id: reads LAST_INSERT_ID() in MariaDB and MySQL.
# - reads-sequence: reads the session's last value of a sequence, as currval does.
# - generates-id: calls a function that changes either, such as nextval. A write may change them too.
# - reads-diagnostics: asks about the previous statement, as ROW_COUNT() does in MariaDB and MySQL.
Trait = Literal[
    "control",
    "untracked-savepoint",
    "notify",
    "session-lock",
    "advisory-lock",
    "advisory-unlock",
    "write",
    "session",
    "own-wait",
    "default-wait",
    "reads-id",
    "reads-sequence",
    "generates-id",
    "reads-diagnostics",
]

# The ways in which a statement of MariaDB or MySQL reaches rows:
#
# - read: may read from the snapshot.
# - lock: locks the rows that it reads, and at REPEATABLE READ the gaps between them.
# - insert: adds given rows.
# - search: updates or deletes matching rows of one table, and locks in the same way.
# - join: writes with a subquery or a join, whose rows only REPEATABLE READ is sure to lock.
Access = Literal["read", "lock", "insert", "search", "join"]

UNKNOWN: Final = "?"  # stands for a setting whose name or scope cannot be determined from the text


@dataclass(frozen=True)
class Read:
    """A plain read that is a single statement, and so can wait for undecided branches."""

    shape: int  # the same for texts that differ only in comments, constants and the lengths of their lists
    names: frozenset[str]  # its identifiers, in lower case
    has_from: bool
    may_use_temporary_table: bool  # it has a construct for which MySQL may fill an internal one
    end: int  # the position after its last token, which is before any final semicolon


@dataclass
class Statement:
    """Describes one SQL string, which may contain several statements. Instances are cached: do not modify them."""

    traits: set[Trait] = field(default_factory=set)
    text: str = ""
    local: list[str] = field(default_factory=list)  # the PostgreSQL settings changed for the transaction
    session: list[str] = field(default_factory=list)  # the PostgreSQL settings changed for the session
    accesses: list[Access] = field(default_factory=list)  # in order; only in MariaDB and MySQL
    # True if the text contains the word "isolation", and so may change the session's default level.
    mentions_isolation: bool = False
    mentions_read_only: bool = False  # the same for "only", and the default access mode
    names_transaction_lock: bool = False  # the text acquires a transaction-level advisory lock in PostgreSQL
    # A PostgreSQL query that is very unlikely to have side effects, as defined by sdk/testdata/plain-reads.json.
    is_plain_read: bool = False
    read: Read | None = None  # as defined by sdk/testdata/read-waits.json
    # The tables that it writes to. Each name as it is spelled maps to its last part, unquoted and in lower case.
    targets: dict[str, str] = field(default_factory=dict)
    needs_mode: bool = False  # the text has several readings, of which this describes the likeliest

    # These are set only if the text is a single statement. The outline consists of its lowercased words and symbols,
    # each followed by a space, with "?" in place of literals, parameters and quoted names.
    outline: str = ""
    savepoint: tuple[str, str] | None = None  # the verb (savepoint, release or rollback) and the name

    @property
    def is_dml(self) -> bool:
        return self.outline.startswith(("insert ", "update ", "delete ", "replace "))

    @property
    def may_insert(self) -> bool:
        """Whether this is a write other than a single UPDATE, DELETE or locking read."""
        return "write" in self.traits and not self.outline.startswith(("select ", "update ", "delete "))

    @property
    def is_locking_read(self) -> bool:
        """Whether this is a SELECT that takes locks, such as SELECT FOR UPDATE."""
        creates_table = " into " in self.outline and " into @ " not in self.outline
        return "write" in self.traits and self.outline.lstrip("( ").startswith("select ") and not creates_table

    @property
    def names_session_lock(self) -> bool:
        """Whether the text acquires or releases a session-level advisory lock in PostgreSQL."""
        return not self.traits.isdisjoint({"advisory-lock", "advisory-unlock"})

    @property
    def changes_settings(self) -> bool:
        return bool(self.local) or "session" in self.traits
