"""Ends a run, by asking the cluster to commit its prepared branches (Submit) or to roll them back (Release).

A Submit lists the run's receipts, each of which identifies one prepared branch. The cluster logs its decision and tells
the agents to commit the services' branches, while the caller commits its own, except in MySQL. The hard case is a
Submit that fails: it may have taken effect anyway, so the caller must not roll back until the cluster confirms an
abort.

``Attempts.requested_commit`` tracks this uncertainty. It is set just before a commit is requested, and cleared only
when a rollback is certain.
"""

import time
from contextlib import suppress

from ..branch.one_phase import OnePhaseOutcome
from ..cluster.client import TRY_TIMEOUT, Cluster, Tries
from ..cluster.nodes import Json, Status
from ..runtime import Backoff
from ..wire.errors import AbortedError, AlreadyCommittedError, ClusterError, ConflictError, Error, UnknownOutcomeError
from ..wire.failure import CONNECTION_LOST, ended_wait
from ..wire.names import participant_of
from ..wire.problem import Problem, caused, problem_of
from .counts import MAX_NAME, Unreported
from .options import DEFAULT_DEADLINE, Outcome, Result
from .report import Report
from .run import Attempts, RequestedCommit, RetryError, Run

_RELEASE_TIMEOUT = 10  # seconds for which a Release is resent


def _aborted(id: str, answer: Json) -> AbortedError:
    reason = answer.get("reason") or {}
    code, participant = reason.get("code", ""), reason.get("participant", "")
    message = Problem(
        "aborted",
        f"transaction {id} was aborted by {participant or 'the cluster'} ({code}): {reason.get('message', '')}",
    )
    return AbortedError(message, id, code, participant)


def _outcome(id: str, answer: Json) -> Outcome:
    """Return the outcome in the cluster's response, or raise if the transaction may have committed only in part."""
    heuristic = answer.get("heuristic", "HEURISTIC_NONE")
    if heuristic != "HEURISTIC_NONE":
        advice = "a branch was lost or settled by hand, so an operator must check the data"
        raise UnknownOutcomeError(
            Problem("unknown-outcome-heuristic", f"transaction {id} has the outcome {heuristic}: {advice}"),
            id,
            heuristic,
        )
    return Outcome(answer["outcome"]) if answer.get("outcome") in ("COMMIT", "ABORT") else Outcome.UNDECIDED


class Committer:
    """Talks to the cluster on behalf of one transaction. Its methods raise RetryError if a new run may succeed."""

    def __init__(self, cluster: Cluster, attempts: Attempts, unreported: Unreported) -> None:
        self._cluster = cluster
        self._attempts = attempts
        self._unreported = unreported
        # The id that the application chose as an idempotency key, or None if the library generates the ids.
        self._chosen_id = attempts.options.id
        # Whether the transaction waits through an outage of the cluster (L8).
        self._outwaits = attempts.options.deadline > DEFAULT_DEADLINE
        # The cluster's status at the start of the current run, or None before the first run.
        self._start: Status | None = None
        self.report = Report(cluster, attempts, unreported)

    async def get(self, id: str) -> Outcome:
        self._start = await self._cluster.admit(self._attempts.runtime, self._attempts.deadline, outwait=True)
        return _outcome(id, await self._cluster.get(self._attempts.runtime, self._start, id, self._attempts.deadline))

    async def admit(self) -> tuple[str, str]:
        """Wait until the cluster has a leader. Return the required id prefix, and the current log index.

        The cluster eventually forgets finished transactions, so it could mistake a very late retry for a new
        transaction. To prevent this, the run's Submit includes the log index as ``since``, which shows when the run
        began. Suppose that ``since`` is 100, and the cluster still remembers every transaction after index 100. It
        would then recognize a retry, so an unknown id must be new.
        """
        self._start = await self._cluster.admit(self._attempts.runtime, self._attempts.deadline, outwait=self._outwaits)
        return self._start.body.get("id_prefix", ""), self._start.body["index"]

    def exhausted_since(self, moment: float) -> str:
        """Describe the exhaustion if the cluster has answered any request with OVERLOADED since then, or return ""."""
        return "the cluster reached one of its quotas" if self._cluster.overloaded_at >= moment else ""

    async def await_unused(self, id: str, run: str = "") -> None:
        """Return once an application-chosen id is known to be unused. ``run`` is the run that will then begin, if any.

        If another transaction has used the id, raise the error that describes its outcome.
        """
        deadline = max(self._attempts.deadline, time.monotonic() + 1)
        backoff, seen_undecided = Backoff(self._attempts.runtime, deadline), False
        body = {"run": run} if run else {}
        while True:
            try:
                answer = await self._cluster.check(
                    self._attempts.runtime, self._start, id, body, deadline, self._outwaits
                )
            except ClusterError as error:
                # The other transaction with this id may have committed, so the error must not suggest a rollback.
                if seen_undecided or error.reason == "MAY_HAVE_COMMITTED":
                    raise self._unknown(error) from error.__cause__
                raise
            if answer.get("free"):
                return

            other = answer.get("transaction") or {}
            outcome = _outcome(id, other)
            if outcome is Outcome.COMMIT:
                raise AlreadyCommittedError(
                    Problem("already-committed", f"another call has already committed {id}"), id
                )
            if outcome is Outcome.ABORT:
                raise _aborted(id, other)

            seen_undecided = True
            if not await backoff.pause():
                raise UnknownOutcomeError(
                    Problem("unknown-outcome", f"another call began transaction {id}, which is still undecided"), id
                )

    async def submit_payloads(self, branches: list[Json], id: str, since: str) -> Result[None]:
        """Commit a transaction that consists only of payloads."""
        body: Json = {"since": since, "branches": branches}
        name = self._attempts.options.name[-MAX_NAME:]
        if report := self._unreported.take() | ({"name": name} if name else {}):
            body["report"] = report

        tries = Tries()
        try:
            answer = await self._submit(id, body, tries, self._attempts.deadline)
        except ClusterError as error:
            # ``unanswered`` means that the Submit got no definite response at least once, so it may have committed.
            raise (self._unknown(error) if tries.unanswered else self._failed(error, tries)) from error.__cause__
        return self._result(id, answer)

    async def end(self, run: Run, succeeded: bool) -> Result[None] | None:
        """Commit or roll back a run, and run its callbacks. Return None if it was rolled back without a Submit."""
        result, rolled_back = None, False
        try:
            # Phase one: prepare the run's branches. A run that qualifies for a one-phase commit commits here instead.
            prepared = await run.vote(succeeded)
            if run.one_phase is OnePhaseOutcome.UNKNOWN:
                raise self._unknown_in_one_phase(run)

            if run.one_phase is OnePhaseOutcome.COMMITTED:  # even if the run has since timed out or been cancelled
                self.report.count_success()
                result = Result(None, run.id, one_phase=True)
            elif prepared and not run.cancelled:
                self.report.is_logged = True
                result = await self._commit(run)
            else:
                await self._roll_back(run)
                rolled_back = True
                return None
        except Error, RetryError:
            rolled_back = not self._attempts.requested_commit
            raise
        except BaseException:  # raised by a signal handler; release the locks now, rather than at the timeout
            if not self._attempts.requested_commit:
                await self._roll_back(run)
                rolled_back = True
            elif not self._attempts.requested_commit.in_one_phase:
                # A Release is safe even after a Submit, because the cluster ignores it if it has decided to commit.
                await self._release(run)
            raise
        finally:
            await run.close()

            # Let the adapters reset their ORM sessions, for a retry or for the code that follows the transaction.
            for reset in run.after_run:
                await reset(result is not None)
            if rolled_back:
                await run.run_callbacks(committed=False)

        if run.called and not run.all_receipts():
            await self._release(run)  # a failed call, here or further downstream, may have left a branch behind
        await run.run_callbacks(committed=True)
        return result

    async def _roll_back(self, run: Run) -> None:
        """Roll back a run that has sent no Submit, and have the cluster roll back its branches in services."""
        self._attempts.requested_commit = None
        await run.close(commit=False)

        # An agent ends a lock wait by terminating the session, so only the cluster can say why a session was lost.
        failure = run.state.failure
        if failure and failure.problem.name == CONNECTION_LOST and not run.one_phase:
            answer = await self._release(run)
            if cause := ended_wait(run.id, answer.get("failure"), answer.get("participant", "")):
                cause.cause = failure.cause
                run.state.failure = cause
            return

        # Also send a Release after a failed one-phase commit, even though there is nothing to roll back. The commit may
        # have failed because of a database failover. In that case, the new primary refuses branches until the leader
        # has checked it for lost commits. The Release tells the leader that this check may be needed (F3).
        may_have_left_branches = run.called or run.own_receipts()
        if may_have_left_branches or run.one_phase is OnePhaseOutcome.ROLLED_BACK:
            await self._release(run)

    def _unknown_in_one_phase(self, run: Run) -> UnknownOutcomeError:
        self.report.note_failure("UNAVAILABLE", "unknown-outcome-one-phase")
        cause = run.branches[0].commit_error
        message = Problem(
            "unknown-outcome-one-phase",
            f"transaction {run.id}: the one-phase commit returned an error, but the database did not confirm a "
            "rollback. The cluster cannot tell whether the transaction committed, because it keeps no record of "
            f"one-phase commits: check the data before you repeat the work ({problem_of(cause).message})",
        )
        error = UnknownOutcomeError(message, run.id, "ONE_PHASE")
        error.__cause__ = cause
        return error

    async def _commit(self, run: Run) -> Result[None]:
        """Submit a prepared run, and apply the cluster's decision to the caller's own branches."""
        if not run.all_receipts() and not run.payloads:
            self.report.count_success()
            return Result(None, run.id)

        own, tries = [branch.receipt for branch in run.branches if branch.receipt and branch.may_settle], Tries()
        left_to_agents = [receipt for receipt in run.all_receipts() if receipt not in own]
        body: Json = {
            **run.identity(),
            "report": self.report.body_to_send(),
            "receipts": left_to_agents,
            "own_receipts": own,
            "branches": run.payloads,
        }
        # A successful Submit waits for the services' branches to commit. ``_recover`` returns without waiting for them.
        try:
            answer, others_awaited = await self._submit(run.id, body, tries, self._attempts.deadline), True
        except ClusterError as error:
            answer, others_awaited = await self._recover(run, left_to_agents, error, tries), False

        # The decision is logged, so the caller may settle its own branches without waiting for their agents.
        committed = answer["outcome"] == "COMMIT"
        settled = await run.close(committed)
        if committed and not settled:
            # We could not commit all our own branches, so the agents must. The cluster does not wait for branches in
            # ``own_receipts``, so move ours to ``receipts`` before repeating the Submit below.
            body |= {"receipts": left_to_agents + own, "own_receipts": []}
            answer["pending"] = sorted({*answer.get("pending", ()), *map(participant_of, own)})

        # The application's next read must see the commit. Submit is idempotent and waits for the agents to commit their
        # branches, so repeat it if any branch may still be uncommitted (L7).
        if committed and not (settled and others_awaited):
            deadline = min(self._attempts.deadline, time.monotonic() + TRY_TIMEOUT)
            with suppress(ClusterError):  # the agents commit the rest later
                repeated = await self._submit(run.id, body, Tries(), deadline)
                if repeated["outcome"] == "COMMIT":  # no later answer takes the decision back
                    answer |= {"pending": (), **repeated}
        return self._result(run.id, answer)

    async def _recover(self, run: Run, left_to_agents: list[str], error: ClusterError, tries: Tries) -> Json:
        """Handle a failed Submit. Return a response if the run committed anyway, and raise otherwise."""
        if not tries.sent:
            await run.close(commit=False)

        # Even if the cluster rejected our Submit, a proxy may have delivered a second copy that succeeds. Ask the
        # cluster to roll the run back, and act on the outcome that it reports.
        #
        # After RETRY, there is a leader, and its answer can spare the application an unknown outcome. It is worth
        # waiting for, because a new leader first checks that its log is complete.
        patient = tries.unanswered and error.details.get("action") == "RETRY"
        outcome = (await self._release(run, patient=patient)).get("outcome")
        if outcome == "COMMIT":
            participants = [*map(participant_of, left_to_agents), *(branch["participant"] for branch in run.payloads)]
            return {"outcome": outcome, "pending": sorted(set(participants))}
        if outcome == "ABORT":
            await run.close(commit=False)
        elif tries.unanswered:
            raise self._unknown(error)
        elif tries.sent:
            run.take_callbacks()  # discard the callbacks, because a duplicate of the Submit could still commit
        raise self._failed(error, tries)

    def _failed(self, error: ClusterError, tries: Tries) -> Exception:
        """Return the exception to raise for a Submit that definitely did not commit."""
        self._attempts.requested_commit = None
        self.report.is_logged = False
        if not tries.sent:
            error.args = (caused("the commit request reached no node, so this call committed nothing", error),)

        # The action is RETRY if a new run may succeed, for example when this run was refused after a database failover.
        if error.details.get("action") != "RETRY":
            self.report.note_failure("CLUSTER_ERROR", error.error_name)
            return error

        self.report.note_failure("OTHER_CONFLICT", "cluster-error", error.details.get("participant", ""))
        # Make the next run fetch the cluster's current status.
        self._cluster.invalidate_status()
        conflict = ConflictError(problem_of(error).renamed("cluster-error"), error.id)
        conflict.__cause__ = error
        return RetryError(conflict)

    async def _submit(self, id: str, body: Json, tries: Tries, deadline: float) -> Json:
        body = {"id": id, "wait": "COMPLETED", "chosen_id": self._chosen_id is not None, **body}
        # Allow at least 1 s. A Submit with no time to finish would only make the outcome unknown.
        deadline = max(deadline, time.monotonic() + 1)

        # If this Submit gets no response, the cluster is probably down, so new runs should wait. A Submit with payloads
        # is an exception, because it may just be waiting for a slow participant.
        tries.stop_runs = not body["branches"]

        self._attempts.requested_commit = RequestedCommit(id)
        answer = await self._cluster.submit(self._attempts.runtime, self._start, body, deadline, tries)
        if answer.get("outcome") not in ("COMMIT", "ABORT"):
            tries.sent = tries.unanswered = True
            raise ClusterError(Problem("unknown-outcome", "the response has no outcome"), id)
        return answer

    async def _release(self, run: Run, *, patient: bool = False) -> Json:
        """Ask the cluster to roll back the run. Return its response, which is empty if none has arrived."""
        # Wait at most 1 s for a response, or until the deadline if ``patient``, and then keep trying in the background.
        # Giving up would leave rows locked until the run's timeout.
        seconds = max(1, min(self._attempts.deadline - time.monotonic(), _RELEASE_TIMEOUT)) if patient else 1
        return await self._attempts.runtime.wait(self._send_release(run), seconds) or {}

    async def _send_release(self, run: Run) -> Json:
        body = {**run.identity(), "receipts": run.all_receipts()}
        if run.state.failure and run.state.failure.participant:
            body["participant"] = run.state.failure.participant
        try:
            deadline = time.monotonic() + _RELEASE_TIMEOUT
            return await self._cluster.release(self._attempts.runtime, self._start, run.id, body, deadline)
        except ClusterError:
            return {}  # the agents roll back at the run's timeout

    def _result(self, id: str, answer: Json) -> Result[None]:
        """Return the Result for a commit, or raise the error for an abort."""
        if _outcome(id, answer) is Outcome.ABORT:
            self._attempts.requested_commit = None
            error = _aborted(id, answer)
            if error.code == "CONFLICT" and not self._chosen_id:  # an aborted idempotency key cannot be reused
                self.report.note_failure("OTHER_CONFLICT", "conflict", error.participant)
                raise RetryError(ConflictError(problem_of(error).renamed("conflict"), id))
            raise error

        results = {
            branch["participant"]: branch[key]
            for branch in answer.get("branches", ())
            for key in ("result", "result_base64")
            if key in branch
        }
        return Result(None, id, tuple(answer.get("pending", ())), results)

    def _unknown(self, error: ClusterError) -> UnknownOutcomeError:
        message = Problem(
            "unknown-outcome",
            f"the outcome of transaction {error.id} is unknown: look it up with Client.get before you repeat the work "
            f"({problem_of(error).message})",
        )
        return UnknownOutcomeError(message, error.id)
