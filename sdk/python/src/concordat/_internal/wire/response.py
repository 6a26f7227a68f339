"""Formats and parses the Concordat-Receipts response header.

In this header, a service tells its caller what became of a call's work. The main value is "none", a failure, or a count
followed by the receipts of the prepared branches. Optional parameters follow, separated by semicolons, as in ``failed
conflict deadlock;participant=orders``.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field

from .names import MAX_RECEIPTS, PARTICIPANT, SERVICE_NAME, Tickets
from .problem import ERROR_NAME
from .reason import format_reason, parse_reason
from .signing import TransactionHeader
from .ticket import format_tickets, parse_tickets


@dataclass(frozen=True)
class ReceiptsHeader:
    """The contents of a Concordat-Receipts header, without the signature."""

    value: str
    # The databases that the run must no longer write to. Suppose that one call reads a balance at an isolation level
    # that prevents lost updates, and its branch then ends. If a later call wrote the new balance in another branch, it
    # could overwrite a concurrent update without the database noticing. Such a write must therefore fail.
    reads: Sequence[str] = ()
    # The participant in which a failure occurred.
    participant: str = ""
    # One token for each service that has left its work open for further calls, instead of preparing it.
    tickets: Tickets = field(default_factory=dict)
    # True if the call changed nothing, in which case its tickets are valid even with an error status.
    read_only: bool = False
    # True if a database or service was unavailable to the request. Used only for diagnostics.
    unavailable: bool = False
    reason: str = ""  # the human-readable reason for a failure or refusal
    # True if everything that the request read is checked for serialization conflicts before the commit (L17).
    serializable: bool = False
    service: str = ""  # the name of the responding service
    leaf: bool = False  # the service made no calls of its own, and used at most one pool
    # True if the request failed, and its rollback undid a write that its handler had committed (L19).
    discarded: bool = False
    omitted: str = ""  # a downstream call that was declined with a 4xx status, and whose response was ``discarded``
    error_name: str = ""  # the name of the error that ``reason`` describes

    @property
    def has_writes(self) -> bool:
        """Whether the call left work to commit, either prepared or still open. Meaningful only after a success."""
        return self.value != "none" or (bool(self.tickets) and not self.read_only)

    def __str__(self) -> str:
        text = self.value
        if self.reads:
            text += f";read={'+'.join(self.reads)}"
        if self.participant:
            text += f";participant={self.participant}"
        if self.unavailable:
            text += ";unavailable"
        if self.serializable:
            text += ";serializable"
        if self.discarded:
            text += ";discarded"
        text += format_reason(self.omitted, "omitted")
        if self.tickets:
            text += format_tickets(self.tickets) + (";read-only" if self.read_only else "")
        if self.service:
            text += f";service={self.service}" + (";leaf" if self.leaf else "")
        return text + format_reason(self.reason) + (f";error={self.error_name}" if self.error_name else "")

    @staticmethod
    def parse(text: str | None) -> ReceiptsHeader | None:
        """Parse a header value. Return None if it is missing or malformed."""
        if text is None:
            return None
        value, *parameters = text.split(";")
        pairs = [parameter.partition("=") for parameter in parameters]

        def joined(wanted: str) -> str:
            return "+".join(items for name, _, items in pairs if name == wanted)

        reads = joined("read").split("+") if joined("read") else []
        tickets = parse_tickets(joined("hold"))
        reason = parse_reason(joined("reason"))
        error_name = joined("error") if re.fullmatch(ERROR_NAME, joined("error")) else ""

        # A malformed list of tickets or reads invalidates a successful response, but a reported failure must still take
        # effect.
        if tickets is None or not all(re.fullmatch(PARTICIPANT, name) for name in reads):
            return ReceiptsHeader(value, reason=reason, error_name=error_name) if value.startswith("failed ") else None

        participant = joined("participant") if re.fullmatch(PARTICIPANT, joined("participant")) else ""
        service = joined("service") if re.fullmatch(SERVICE_NAME, joined("service")) else ""
        return ReceiptsHeader(
            value,
            reads,
            participant,
            tickets,
            read_only="read-only" in parameters,
            unavailable="unavailable" in parameters,
            reason=reason,
            serializable="serializable" in parameters,
            service=service,
            leaf=bool(service) and "leaf" in parameters,
            discarded="discarded" in parameters,
            omitted=parse_reason(joined("omitted")),
            error_name=error_name,
        )

    def receipts(self, request: TransactionHeader) -> list[str] | None:
        """Return the receipts, or None if the list is incomplete or does not belong to the request's run."""
        if self.value == "none":
            return []

        count, *words = self.value.split(" ")
        matches = [re.fullmatch(PARTICIPANT + r"=([^:]+:[^:]+):[A-Za-z0-9._:-]{1,64}", word) for word in words]
        is_complete = count == str(len(words)) and 0 < len(words) <= MAX_RECEIPTS
        is_of_run = all(match and match[1] == f"{request.id}:{request.run}" for match in matches)
        return words if is_complete and is_of_run else None
