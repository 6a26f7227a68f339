"""What the text of a statement tells. The scanner in localtx.sqltext finds that out."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal

Trait = Literal["control", "notify", "session-lock", "advisory-lock", "advisory-unlock", "write", "session", "own-wait"]

UNKNOWN: Final = "?"  # a setting whose name or scope the text does not show


@dataclass
class Statement:
    """All that is sent to the database as one text. Instances are cached, so do not change them."""

    traits: set[Trait] = field(default_factory=set)
    local: list[str] = field(default_factory=list)  # PostgreSQL's settings that it changes for the transaction
    session: list[str] = field(default_factory=list)  # and those that it changes for the session
    mentions_isolation: bool = False
    names_transaction_lock: bool = False  # it takes one of PostgreSQL's advisory locks for the transaction
    is_plain_read: bool = False  # as sdk/testdata/plain-reads.json defines it, for PostgreSQL

    # These are set only if the text is a single statement.
    outline: str = ""
    savepoint: tuple[str, str] | None = None  # the verb (savepoint, release or rollback) and the name

    @property
    def is_dml(self) -> bool:
        return self.outline.startswith(("insert ", "update ", "delete ", "replace "))

    @property
    def is_locking_read(self) -> bool:
        return "write" in self.traits and self.outline.lstrip("( ").startswith("select ")

    @property
    def names_session_lock(self) -> bool:
        """Whether it takes or releases one of PostgreSQL's advisory locks for the session."""
        return not self.traits.isdisjoint({"advisory-lock", "advisory-unlock"})

    @property
    def changes_settings(self) -> bool:
        return bool(self.local) or "session" in self.traits
