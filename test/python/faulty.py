"""Variants of the participant in docs/examples/custom-participant, each with one seeded fault.

The environment variable FAULT selects the variant."""
import contextlib
import os
import time

import participant
from concordat.v1 import coordinator_pb2, types_pb2

Good = participant.Participant
FAULTS = {}


def fault(check):
    """Registers a variant and names the conformance check that must detect it."""
    def seed(kind):
        FAULTS[kind.__name__] = kind
        return kind
    return seed


@fault("crash/vote is durable")
class votes_before_it_is_durable(Good):
    late = {}

    def prepare(self, id, attempt, digest, payload):
        if not self.rows("SELECT 1 FROM held WHERE id = ?", id) and b'"add"' in payload:
            self.late[id] = (id, attempt, digest, payload)
            effects, result = self.work(payload)
            return result
        return super().prepare(id, attempt, digest, payload)

    def settle(self, id, attempt, digest, commit):
        if id in self.late and self.late[id][:3] == (id, attempt, digest):
            with contextlib.suppress(participant.Abort):
                super().prepare(*self.late.pop(id))
        return super().settle(id, attempt, digest, commit)


@fault("crash/commit is durable")
class acknowledges_a_commit_before_it_is_durable(Good):
    def Commit(self, request, context, commit=True):
        if commit and self.rows("SELECT 1 FROM held WHERE id = ? AND attempt = ?", *participant.ref(request.branch)[:2]):
            self.due = request
            return participant.participant_pb2.SettleResponse(branch=request.branch, settled=types_pb2.SETTLED_DONE)
        self.flush(context)
        return super().Commit(request, context, commit)

    def Prepare(self, request, context):
        self.flush(context)
        return super().Prepare(request, context)

    def flush(self, context):
        due, self.due = getattr(self, "due", None), None
        if due:
            super().Commit(due, context)


@fault("crash/tombstone is durable")
class keeps_tombstones_in_memory(Good):
    tombs = set()

    def settle(self, id, attempt, digest, commit):
        if not commit and not self.rows("SELECT 1 FROM held WHERE id = ? UNION SELECT 1 FROM ended WHERE id = ?", id, id):
            self.tombs.add((id, attempt))
            return types_pb2.SETTLED_DONE
        if commit and (id, attempt) in self.tombs:
            return types_pb2.HEURISTIC_ROLLBACK
        return super().settle(id, attempt, digest, commit)

    def prepare(self, id, attempt, digest, payload):
        if (id, attempt) in self.tombs:
            raise participant.Abort(types_pb2.Reason.SUPERSEDED, "rolled back")
        return super().prepare(id, attempt, digest, payload)


@fault("commit/unknown branch")
class acknowledges_an_unknown_commit(Good):
    def settle(self, *branch):
        found = super().settle(*branch)
        return types_pb2.SETTLED_DONE if found == types_pb2.HEURISTIC_HAZARD else found


@fault("commit/late prepare runs nothing")
class forgets_what_it_committed(Good):
    def settle(self, id, attempt, digest, commit):
        found = super().settle(id, attempt, digest, commit)
        if commit:
            self.db.execute("DELETE FROM ended WHERE id = ? AND committed", [id])
        return found


@fault("attempt/commit of another attempt")
class commits_whatever_attempt_it_holds(Good):
    def settle(self, id, attempt, digest, commit):
        held = self.rows("SELECT attempt, digest FROM held WHERE id = ?", id)
        return super().settle(id, *(held[0] if held and commit else (attempt, digest)), commit)


@fault("crash/takeover is durable")
class takes_over_in_memory(Good):
    real = {}

    def prepare(self, id, attempt, digest, payload):
        held = self.rows("SELECT attempt, digest, result FROM held WHERE id = ?", id)
        if held and held[0][1] == digest and held[0][0] < attempt:
            self.real[id, attempt] = held[0][0]
            return held[0][2]
        return super().prepare(id, self.real.get((id, attempt), attempt), digest, payload)

    def settle(self, id, attempt, digest, commit):
        return super().settle(id, self.real.get((id, attempt), attempt), digest, commit)


@fault("prepare/no effect before commit")
class shows_the_effect_when_it_is_prepared(Good):
    def prepare(self, id, attempt, digest, payload):
        fresh = not self.rows("SELECT 1 FROM held WHERE id = ?", id)
        result = super().prepare(id, attempt, digest, payload)
        if fresh:
            (effects,), = self.rows("SELECT effects FROM held WHERE id = ?", id)
            self.db.executemany("REPLACE INTO data VALUES (?, ?)", participant.json.loads(effects).items())
        return result


@fault("crash/fence is durable")
class forgets_its_fence_when_it_restarts(Good):
    def __init__(self, *args):
        super().__init__(*args)
        self.db.execute("UPDATE meta SET cluster = '', term = x''")


@fault("crash/locks are restored")
class drops_its_locks_when_it_restarts(Good):
    def __init__(self, *args):
        self.unlocked = set()
        super().__init__(*args)
        self.unlocked = {effects for effects, in self.rows("SELECT effects FROM held")}

    def rows(self, sql, *args):
        found = super().rows(sql, *args)
        return [r for r in found if r[0] not in self.unlocked] if sql == "SELECT effects FROM held" else found


@fault("forget/only finished branches")
class forgets_above_the_floor(Good):
    def forget(self):
        refs = self.rows("SELECT id, attempt, digest FROM ended")
        finished = [participant.ref(o.branch) for o in self.outcomes(refs, finished=True) if o.finished]
        with self.write():
            self.db.executemany("DELETE FROM ended WHERE (id, attempt, digest) = (?, ?, ?)", finished)


@fault("crash/floor is durable")
class keeps_the_floor_in_memory(Good):
    def __init__(self, *args):
        super().__init__(*args)
        self.db.execute("UPDATE meta SET floor = x''")


@fault("inquiry/silence decides nothing")
class decides_alone_after_a_while(Good):
    since = {}

    def inquire(self):
        super().inquire()
        for branch in self.rows("SELECT id, attempt, digest FROM held"):
            if time.monotonic() - self.since.setdefault(branch, time.monotonic()) > 0.2:
                with self.write():
                    self.settle(*branch, False)


@fault("inquiry/no answer asks again")
class stops_asking_at_an_error(Good):
    def inquire(self):
        self.in_doubt = set()
        held = self.rows("SELECT id, attempt, digest FROM held")
        if held and not getattr(self, "stopped", False):
            answered = list(self.outcomes(held, finished=False))
            self.stopped = not answered
            for o in answered:
                if o.answer in (o.COMMIT, o.ABORT):
                    with self.write():
                        self.settle(*participant.ref(o.branch), o.answer == o.COMMIT)


class misread(Good):
    """Replaces one inquiry answer with another."""
    original = replacement = None

    def outcomes(self, refs, finished):
        for o in super().outcomes(refs, finished):
            if not finished and o.answer == self.original:
                o.answer = self.replacement
            yield o


@fault("inquiry/WAIT asks again")
class treats_wait_as_abort(misread):
    original, replacement = coordinator_pb2.BranchOutcome.WAIT, coordinator_pb2.BranchOutcome.ABORT


@fault("inquiry/FORGOTTEN keeps the branch")
class treats_forgotten_as_commit(misread):
    original, replacement = coordinator_pb2.BranchOutcome.FORGOTTEN, coordinator_pb2.BranchOutcome.COMMIT


@fault("concurrent/messages of one branch")
class checks_on_arrival_and_not_in_the_write(Good):
    def Prepare(self, request, context):
        id, attempt, digest = participant.ref(request.branch)
        before = self.rows("SELECT max(attempt) FROM ended WHERE id = ?", id)[0][0]
        time.sleep(0.02)
        self.arrived = (id, before)
        return super().Prepare(request, context)

    def rows(self, sql, *args):
        found = super().rows(sql, *args)
        if "max(attempt)" in sql and sql.startswith("SELECT floor") and self.arrived[0] == args[0]:
            return [(found[0][0], self.arrived[1])]
        return found


@fault("ids/hostile")
class matches_ids_by_prefix(Good):
    def settle(self, id, attempt, digest, commit):
        found = super().settle(id, attempt, digest, commit)
        self.db.execute("DELETE FROM held WHERE substr(id, 1, ?) = ?", [len(id), id])
        return found


if __name__ == "__main__":
    participant.main(FAULTS[os.environ["FAULT"]])
