"""What the application's statements have done in a branch."""

from dataclasses import dataclass, field

from .sent_texts import SentTexts


@dataclass
class Effects:
    """The facts that decide how a branch ends, over all its calls."""

    sent_write: bool = False  # a statement looked like a write
    changed_rows: bool = False  # an INSERT, UPDATE or DELETE has succeeded
    queried: bool = False  # a statement other than INSERT, UPDATE, DELETE or REPLACE was sent
    # A read has named a function or view that locks rows. Such locks last until the global commit only after a prepare.
    named_locking_code: bool = False

    earlier_call_wrote: bool = False  # in a hold, a call that has ended wrote, perhaps through a function
    lost_locks: bool = False  # in a hold, an earlier call's local rollback released its row locks
    texts: SentTexts = field(default_factory=SentTexts)  # in PostgreSQL, until ``changed_rows`` is set
