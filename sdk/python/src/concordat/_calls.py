"""The part of an outgoing call that does not depend on an HTTP client."""

from __future__ import annotations

import re
import time
from dataclasses import replace

from ._errors import ConflictError, Error, MissingReceiptError, RollbackOnlyError, SecondCallError
from ._headers import KEYS_VARIABLE, PARTICIPANT, TRANSACTION_HEADER
from ._request import LOCK_TIMEOUT, MAX_RECEIPTS, Failure, milliseconds, require_request

REDIRECTS_WITHOUT_EFFECT = (301, 307, 308)


class OutgoingCall:
    """One HTTP request of the active transaction. Each redirect and each retry is a call of its own::

        with OutgoingCall(url) as call:
            response = send(url, headers=call.headers, timeout=call.timeout)
            if not call.receive(response.status, response.headers.get(RECEIPTS_HEADER)):
                raise call.error(response.read())

    If no response arrives, let the client's exception leave the block. Entering it raises a ``concordat.Error`` if no
    transaction is active, if it has failed or ended, or if it has no signing key.
    """

    headers: dict[str, str]
    """What to add to the request. Add it to a copy, if the application could send that request again."""

    def __init__(self, url: str) -> None:
        self._url = re.sub(r"(?<=//)[^/?]*@|\?.*", "", url)  # errors name it, so remove its secrets
        self._received = False
        self._failure: Failure | None = None

    def __enter__(self) -> OutgoingCall:
        request = self._request = require_request("OutgoingCall")
        with request.mutex:
            request.check()
            if request.in_test_mode:
                self.headers = {}
            elif request.keys:
                header = replace(request.header, timeout_ms=milliseconds(request.remaining()))
                value, self._signature = header.sign(request.keys[0])
                self.headers = {TRANSACTION_HEADER: value}
            else:
                raise request.forbid(
                    f"a call must be signed: give the caller and its services the same {KEYS_VARIABLE}"
                )

            request.called = True
            request.calls_in_progress += 1

        # A session may pass between threads and tasks, as that of a FastAPI dependency does. So the call counts as
        # inside every local transaction that is open.
        self._scopes = list(request.open_scopes)
        return self

    def __exit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        request = self._request
        with request.mutex:
            request.calls_in_progress -= 1
            request.last_call_ended = time.monotonic()
            if kind is None and not self._received:  # the run would commit without the service's work
                raise request.forbid("an adapter has not passed the response to OutgoingCall.receive")

    @property
    def timeout(self) -> float:
        """The seconds that the run has left. A longer wait for the response is of no use."""
        return max(0.001, self._request.remaining())

    def receive(self, status: int, receipts: str | None) -> bool:
        """Take the response's status and its header Concordat-Receipts, with repeated ones joined by commas.

        Return whether the application may have the response. If not, the run has failed: raise ``error``.
        """
        self._received = True
        if self._request.in_test_mode:
            return True

        failure = self._failure = self._interpret(status, receipts)
        if failure:
            failure.message = f"{self._url} has answered with status {status}{failure.message}"
            self._request.fail(failure)
        return failure is None or failure.kind is ConflictError

    def error(self, body: bytes = b"") -> Error:
        """Return the error for a response that ``receive`` has rejected. Its message includes 1000 bytes of the body.

        Only a body with a status of 400 or more explains anything, so leave another unread: it may be endless.
        """
        if not self._failure:
            raise ValueError("receive has not rejected the response")
        if explanation := body[:1000].decode(errors="replace").strip():
            self._failure.message += f": {explanation}"
        return self._failure.error(self._request.id)

    def _interpret(self, status: int, header: str | None) -> Failure | None:
        if header == "refused" and status == 403:  # a service without our key cannot sign
            return Failure(RollbackOnlyError, ", and refused the transaction")

        value = self._signature.verify_response(header or "")
        count, *words = (value or "").split(" ")
        if count == "failed":
            return self._reported_failure(" ".join(words))
        if status >= 400 or value == "none" or (value is None and status in REDIRECTS_WITHOUT_EFFECT):
            return None

        if not (count == str(len(words)) and 0 < len(words) <= MAX_RECEIPTS and all(map(self._is_receipt, words))):
            return Failure(
                MissingReceiptError,
                " but without valid receipts, so its work may have been committed alone: "
                "add the middleware to that service, or make the call in concordat.local()",
            )

        request = self._request
        with request.mutex:
            request.receipts = list(dict.fromkeys(request.receipts + words))
            request.redirected |= status >= 300
            request.note_branches(self._scopes)
        return None

    def _reported_failure(self, reason: str) -> Failure:
        if reason in ("conflict", f"conflict {LOCK_TIMEOUT}"):
            return Failure(ConflictError, ": it has lost a lock conflict", detail=reason.partition(" ")[2])

        if named := re.fullmatch(f"second-call ({PARTICIPANT})", reason):
            message = f" to a second call to participant {named[1]}"
            if self._request.redirected:
                message += ": follow no redirect after a write (requests: allow_redirects=False)"
            return Failure(SecondCallError, message, detail=named[1])

        kind = MissingReceiptError if reason == "missing-receipt" else RollbackOnlyError
        return Failure(kind, f" and 'failed {reason}'")

    def _is_receipt(self, word: str) -> bool:
        match = re.fullmatch(PARTICIPANT + r"=([^:]+:[^:]+):[A-Za-z0-9._:-]{1,64}", word)
        return match is not None and match[1] == f"{self._request.id}:{self._request.run}"
