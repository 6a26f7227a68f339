"""The caller in test mode, which needs no cluster (see L13 in docs/design/libraries/caller.md).

When the transaction function succeeds, its database transactions are simply committed one after another. Payloads are
recorded for the test to inspect, instead of being sent to participants. Committed ids are remembered, so that
idempotency keys still work.
"""

from ..branch.test_mode import OrdinaryBranch
from ..cluster.client import Cluster, Tries
from ..cluster.nodes import Json
from ..request.testmode import Mode
from ..wire.errors import AlreadyCommittedError, ClusterError, ConflictError
from ..wire.problem import Problem
from .commit import Committer
from .counts import Unreported
from .options import Outcome, Result
from .run import Attempts, RetryError, Run


class CommitterInTestMode(Committer):
    """A Committer that simulates the cluster in memory."""

    def __init__(self, mode: Mode, attempts: Attempts) -> None:
        super().__init__(Cluster([]), attempts, Unreported())
        self._mode = mode

    async def get(self, id: str) -> Outcome:
        if id not in self._mode._committed_ids:
            raise ClusterError(Problem("not-found", f"transaction {id} was not found"), id, {"reason": "NOT_FOUND"})
        return Outcome.COMMIT

    async def admit(self) -> tuple[str, str]:
        """Return an empty id prefix and a dummy log index, without waiting for a leader."""
        return "", "0"

    async def await_unused(self, id: str, run: str = "") -> None:
        if id in self._mode._committed_ids:
            raise AlreadyCommittedError(Problem("already-committed", f"another call has already committed {id}"), id)

    async def _release(self, run: Run, *, patient: bool = False) -> Json:
        """Do nothing, because there are no prepared branches for a cluster to roll back."""
        return {}

    async def _submit(self, id: str, body: Json, tries: Tries, deadline: float) -> Json:
        if id not in self._mode._committed_ids:
            self._mode._committed_ids.add(id)
            self._mode.payloads += [(branch["participant"], branch["payload"]) for branch in body["branches"]]
        return {"outcome": "COMMIT"}

    async def _commit(self, run: Run) -> Result[None]:
        if self._mode.force_retry and self._attempts.may_retry and not self._attempts.retries:
            raise RetryError(ConflictError(Problem("conflict", "test mode forced a retry"), run.id))

        for branch in run.branches:
            assert isinstance(branch, OrdinaryBranch)
            await branch.run(branch.commit)

        result = await super()._commit(run)
        self._mode._committed_ids.add(run.id)  # a run without payloads sends no Submit
        return result
