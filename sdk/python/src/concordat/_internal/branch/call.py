"""The part of a branch that belongs to one call."""

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass
class Call:
    """A hold replaces this whole whenever its branch passes to the next request."""

    has_savepoint: bool = False  # in a hold, the call has set the savepoint that can undo it
    wrote: bool = False  # a statement looked like a write
    own_lock_timeout: bool = False  # the application has set one, and therefore expects its errors
    # The library has sent SQL since the application's last statement, which overwrites ROW_COUNT().
    sent_own_sql: bool = False
    statement_sent: float = 0  # the monotonic time from which the latest statement counts as running

    # The call locked rows and then rolled back without changing any. This happens, for example, when a handler closes
    # its ORM session after SELECT FOR UPDATE. In PostgreSQL, the rollback releases the locks, so a write in a later
    # call could overwrite a concurrent update.
    released_locks: bool = False

    # In MariaDB and MySQL, the write counters before the call's first statement, and the latest ones, which are cached
    # until the application's next statement.
    first_counters: object = None
    counters: object = None
    # In MySQL, the counts of write statements before the first read that may use a temporary table. Empty if the branch
    # had written by then.
    statement_counters: list[tuple[object, ...]] | None = None

    # A begin that waits for maintenance returns its connection to the pool. The first takes another one, and the others
    # then tell the adapters about it.
    reconnect: Callable[[], None] | None = None
    after_reconnect: list[Callable[[], None]] = field(default_factory=list)
