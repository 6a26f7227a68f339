"""Signs and verifies the request and response headers.

Authentication is essential, because the sender of the request header decides whether the request's writes commit.

Signatures are HMAC-SHA256, with a key that callers and services share. A request's signature covers its HTTP method and
an expiry time.
"""

import enum
import hmac
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from .names import DEBUG_ALLOWANCE, ID, MAX_TICKETS, MAX_TIMEOUT, Tickets, random_name
from .problem import Problem
from .secret import Secret
from .ticket import format_tickets, parse_tickets

TRANSACTION_HEADER: Final = "Concordat-Transaction"
RECEIPTS_HEADER: Final = "Concordat-Receipts"
RUN_HEADER: Final = "Concordat-Run"
KEYS_VARIABLE: Final = "CONCORDAT_SIGNING_KEYS"


# The maximum allowed difference between a caller's and a service's clocks, in seconds.
CLOCK_SKEW: Final = 30.0

# The required parameters of a request header, and their formats. "call" is a nonce that makes each signature unique.
_PARAMETERS = {
    "timeout": "[0-9]{1,6}",
    "lock-timeout": "[0-9]{1,5}",
    "expires": "[0-9]{1,15}",
    "call": "[A-Za-z0-9]{16}",
}


def load_keys(keys: Sequence[str] | None) -> list[str]:
    """Validate and return the ``signing_keys`` option. If it is None, read the keys from the environment."""
    if isinstance(keys, str):
        raise TypeError("signing_keys must be a list of keys, not a string")
    if keys is None:
        variable = os.environ.get(KEYS_VARIABLE, "").strip()
        keys = variable.split(",") if variable else []

    keys = [key.removeprefix("\ufeff").strip() for key in keys]
    if not all(re.fullmatch("[ -~]{32,}", key) for key in keys):
        raise ValueError(f"each key in {KEYS_VARIABLE} or signing_keys must be at least 32 printable ASCII characters")
    return [Secret(key) for key in keys]


def _sign(key: str, *lines: str) -> str:
    return hmac.new(key.encode(), "\n".join(lines).encode(), "sha256").hexdigest()


def _split(header: str) -> tuple[str, str] | None:
    """Return the signed part of a header and its signature."""
    match = re.fullmatch("([ -~]*);sig=([0-9a-f]{64})", header)
    return (match[1], match[2]) if match else None


@dataclass(frozen=True, eq=False)
class Signature:
    """A request's signature.

    The response's signature covers this one, so a response cannot be replayed for another call.
    """

    key: str = field(repr=False)
    digest: str

    def sign_response(self, value: str) -> str:
        return f"{value};sig={_sign(self.key, 'concordat-response', self.digest, value)}"

    def verify_response(self, header: str) -> str | None:
        """Return the header value without its signature, or None if the signature is missing or invalid."""
        parts = _split(header)
        return parts[0] if parts and hmac.compare_digest(self.sign_response(parts[0]), header) else None


class Waits(enum.StrEnum):
    """A run's wait policy, which decides what may end its lock waits before its timeout (L5)."""

    LONG = "long"  # the run will not be retried
    LIMITED = "limited"  # it may be retried
    SHORT = "short"  # it may be retried, and a run with the same name has just lost a lock conflict


@dataclass(frozen=True)
class TransactionHeader:
    """The contents of a Concordat-Transaction request header."""

    id: str
    run: str
    timeout_ms: int
    lock_timeout_ms: int  # the run's lock wait
    expires_ms: int  # Unix time, according to the caller's clock
    waits: Waits
    began_ms: int  # when the transaction's first run began, by the same clock
    # One ticket for each hold (a database transaction that a service keeps open between calls). Empty if the run has no
    # holds yet, and None if the caller did not ask for holds.
    tickets: Tickets | None = None
    # Set in the request that ends a hold: "prepare" to prepare its work, or "drop" to roll it back.
    end: str = ""
    # True if the handler must not redirect, because the sender's HTTP client would follow the redirect and discard the
    # receipts in that response. This library honors the flag, but never sends it.
    no_redirect: bool = False
    serializable: bool = False  # the caller has asked for a transaction that is serializable across databases (L17)

    def sign(self, key: str, method: str) -> tuple[str, Signature]:
        """Return the header value and signature for a new call. They are valid only with the given HTTP method."""
        value = (
            f"{self.id}:{self.run};timeout={self.timeout_ms};lock-timeout={self.lock_timeout_ms}"
            f";expires={self.expires_ms};waits={self.waits};began={self.began_ms};call={random_name(16)}"
        )
        if self.serializable:
            value += ";serializable"
        if self.tickets is not None:
            value += format_tickets(self.tickets)
        if self.end:
            value += f";end={self.end}"

        digest = _sign(key, "concordat-request", method, value)
        return f"{value};sig={digest}", Signature(key, digest)

    def valid_for(self, now_ms: int) -> float:
        """Return the number of seconds until services reject the header as expired."""
        return (self.expires_ms - now_ms) / 1000 + CLOCK_SKEW


def verify_request(method: str, value: str, keys: Sequence[str], now_ms: int) -> tuple[TransactionHeader, Signature]:
    """Verify and parse a transaction header. If it is invalid, raise a ValueError with advice for the sender."""
    advice = f"give the caller and this service the same {KEYS_VARIABLE}"
    if not keys:
        raise ValueError(Problem("no-signing-key", f"this service has no signing key: {advice}"))

    parts = _split(value)
    if not parts:
        raise ValueError(
            Problem("invalid-header", f"the {TRANSACTION_HEADER} header is malformed or unsigned: {advice}")
        )
    signed, digest = parts

    # Repeated headers arrive joined by commas, so they fail the signature check.
    message = "concordat-request", method, signed
    key = next((key for key in keys if hmac.compare_digest(_sign(key, *message), digest)), None)
    if key is None:
        raise ValueError(
            Problem(
                "invalid-header",
                f"the {TRANSACTION_HEADER} header has no valid signature: send it once and unchanged, make sure that "
                f"no gateway or redirect changes the method, and {advice}. If a gateway copied it to a subrequest, "
                "give this route the option incoming='ignore'; its writes then commit independently",
            )
        )

    header = _parse(signed)

    # Reject a header that has expired, or that expires later than the maximum timeout and clock skew allow.
    if not 0 < header.valid_for(now_ms) <= MAX_TIMEOUT + DEBUG_ALLOWANCE + 2 * CLOCK_SKEW:
        raise ValueError(
            Problem(
                "invalid-header",
                f"the {TRANSACTION_HEADER} header has expired or is not valid yet: the clocks of the caller and this "
                f"service must agree within {CLOCK_SKEW:g} s",
            )
        )
    return header, Signature(key, digest)


def _parse(signed: str) -> TransactionHeader:
    malformed = ValueError(
        Problem(
            "invalid-header",
            f"the {TRANSACTION_HEADER} header is malformed: send "
            "ID:RUN;timeout=MS;lock-timeout=MS;expires=MS;call=CALL;sig=SIGNATURE, with timeouts of 1 to 60000 ms. "
            "If the caller has CONCORDAT_DEBUG_TIMEOUTS, the service needs it too",
        )
    )
    name, *parameters = signed.split(";")

    values: dict[str, str] = {}
    for parameter in parameters:
        key, _, value = parameter.partition("=")

        # Reject repeated parameters. Unknown ones are ignored, so that newer libraries can add more.
        if key == "sig" or (key in (*_PARAMETERS, "hold", "end") and key in values):
            raise malformed
        values[key] = value

    names = re.fullmatch(f"({ID}):([A-Za-z0-9]{{8,15}})", name)
    if not names or not all(re.fullmatch(form, values.get(key, "")) for key, form in _PARAMETERS.items()):
        raise malformed

    timeouts = int(values["timeout"]), int(values["lock-timeout"])
    if not all(0 < timeout <= (MAX_TIMEOUT + DEBUG_ALLOWANCE) * 1000 for timeout in timeouts):
        raise malformed

    tickets = parse_tickets(values["hold"]) if "hold" in values else None
    if "hold" in values and (tickets is None or len(tickets) > MAX_TICKETS):
        raise ValueError(
            Problem("invalid-header", f"the {TRANSACTION_HEADER} header is malformed: pass its tickets on unchanged")
        )
    if "end" in values and (values["end"] not in ("prepare", "drop") or tickets is None):
        raise ValueError(
            Problem(
                "invalid-header",
                f"the {TRANSACTION_HEADER} header is malformed: send end=prepare or end=drop, with tickets",
            )
        )

    expires, waits, began = int(values["expires"]), values.get("waits", ""), values.get("began", "")
    return TransactionHeader(
        names[1],
        names[2],
        *timeouts,
        expires,
        Waits(waits) if waits in Waits else Waits.LIMITED,
        int(began) if re.fullmatch(_PARAMETERS["expires"], began) else expires - timeouts[0],
        tickets,
        end=values.get("end", ""),
        no_redirect="no-redirect" in values,
        serializable="serializable" in values,
    )
