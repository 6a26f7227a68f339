//go:build soak

package promela

import (
	"slices"
	"strings"
)

// check is one search of the model checker and its expected result.
type check struct {
	model    string
	switches []string // of the preprocessor, without -D
	claim    string   // a liveness claim, checked under weak fairness; empty: assertions and end states
	want     want
	size     size
	scenario string // describes the counter-example of a disabled rule
}

// want is the expected result of a search. Except for holds, it is the error that pan must report.
type want string

const (
	holds    want = ""
	breaks   want = "assertion violated"
	deadlock want = "invalid end state"
	cycle    want = "acceptance cycle"
)

// size says how long a search takes.
type size int

const (
	small size = iota // it takes less time than an optimizing compiler would
	large             // seconds; only with -all
	huge              // minutes; only with -full, and its states are compressed
)

// name returns the name of the subtest.
func (c check) name() string {
	parts := slices.Concat([]string{"holds", c.claim}, c.switches)
	if c.scenario != "" {
		parts = []string{c.bug(), c.claim}
	} else if c.want != holds {
		parts[0] = "reaches"
	}
	return c.model + "/" + strings.Join(slices.DeleteFunc(parts, func(part string) bool { return part == "" }), ",")
}

// bug returns the BUG_ switch of a disabled rule, without the prefix.
func (c check) bug() string { return strings.TrimPrefix(c.switches[0], "BUG_") }

func must(model, switches string) check { return claim(model, "", switches) }

func claim(model, claim, switches string) check {
	return check{model: model, claim: claim, switches: strings.Fields(switches)}
}

// reach returns a check that a state is reachable. The model asserts the opposite.
func reach(model, switches string) check {
	return check{model: model, switches: strings.Fields(switches), want: breaks}
}

// without returns a check that disables a rule. The first switch is its BUG_ switch, without the prefix.
func without(model, switches, scenario string) check {
	return check{model: model, switches: strings.Fields("BUG_" + switches), want: breaks, scenario: scenario}
}

func (c check) claims(claim string) check { c.claim, c.want = claim, cycle; return c }

func (c check) slow() check { c.size = large; return c }

func (c check) stuck() check { c.want = deadlock; return c }

func long(list ...check) []check {
	for i := range list {
		list[i].size = huge
	}
	return list
}

// checks lists all checks, the quick ones first.
var checks = slices.Concat(correct, broken, long(
	must("twophase", ""), must("twophase", "OVERLAP"), must("twophase", "NOBEGIN"),
	reach("twophase", "REACH"), reach("twophase", "REACH OVERLAP"), reach("twophase", "REACH NOBEGIN"),
	must("twophase", "BUG_P2_GUESSED_ABORT"), // only the overlapped order needs this rule
	claim("twophase", "doubt", "MAXELEC=1 MAXCRASH=1"), claim("twophase", "answer", "MAXELEC=1 MAXCRASH=1"),
	claim("twophase", "acked", "MAXELEC=1 MAXCRASH=1"),
	claim("twophase", "doubt", "OVERLAP MAXELEC=1 MAXCRASH=1"), claim("twophase", "answer", "OVERLAP MAXELEC=1 MAXCRASH=1"),
	claim("twophase", "acked", "OVERLAP MAXELEC=1 MAXCRASH=1"),
	claim("twophase", "doubt", ""), claim("twophase", "answer", ""), claim("twophase", "acked", ""),
	must("attempts", "MAXATT=2 MAXLATE=0"), must("attempts", "MAXATT=2 MAXELEC=1"), must("attempts", "MAXATT=3 MAXELEC=1 MAXLATE=0"),
	must("attempts", "CALM MAXATT=3"),
	must("attempts", "LIVE MAXATT=2 MAXLATE=0"), must("attempts", "LIVE MAXATT=2 MAXELEC=1"), must("attempts", "LIVE CALM MAXATT=3 MAXLATE=0"),
	must("floor", "MAXATT=2"), must("floor", "MAXATT=3"), must("floor", "TOLD MAXATT=2"), must("floor", "TOLD LATE MAXATT=2"), must("floor", "TOLD MAXATT=3"),
	must("readonly", ""), claim("readonly", "finishes", "LIVE"),
	must("locks", "TAKEOVER"), claim("locks", "commits", "LIVE"),
	claim("application", "settles", "LIVE RESTORE DATABASE"),
	must("failover", "SERVERS=3 EPOCHS=4 ORPHANS"), must("failover", "TXNS=2"), must("failover", "REPLAY ORPHANS EXEMPT AUTOACCEPT"),
))

// correct has the checks with all rules enabled.
var correct = []check{
	must("twophase", "MAXELEC=1 MAXCRASH=1 MAXLOSS=0"),
	must("twophase", "OVERLAP MAXELEC=1 MAXCRASH=1 MAXLOSS=0"),
	reach("twophase", "REACH MAXELEC=1 MAXCRASH=1 MAXLOSS=0"),
	claim("twophase", "doubt", "MAXELEC=1 MAXCRASH=0 MAXREP=0 MAXLOSS=0"),
	claim("twophase", "answer", "MAXELEC=1 MAXCRASH=0 MAXREP=0 MAXLOSS=0"),
	claim("twophase", "acked", "MAXELEC=1 MAXCRASH=0 MAXREP=0 MAXLOSS=0"),
	must("attempts", "MAXATT=2 MAXELEC=1 MAXLATE=0"),
	must("attempts", "CALM MAXATT=2 MAXELEC=1"),
	must("attempts", "LIVE MAXATT=2 MAXELEC=1 MAXCRASH=0 MAXLATE=0"),
	reach("attempts", "REACH_TAKEOVER MAXATT=2 MAXELEC=1 MAXCRASH=0 MAXLATE=0"),
	reach("attempts", "REACH_LIFE2 MAXATT=2 MAXELEC=0 MAXCRASH=0 MAXLATE=0"),
	must("floor", "MAXATT=2 IDS=1"),
	must("floor", "TOLD MAXATT=2 IDS=1"),
	must("floor", "TOLD LATE MAXATT=2 IDS=1 MAXCRASH=0"),
	reach("floor", "TOLD REACH_TOLD MAXATT=2 IDS=1 MAXCRASH=0"),
	reach("floor", "REACH MAXATT=2 IDS=1"),
	claim("floor", "forgets", "LIVE MAXATT=2 MAXCRASH=0").slow(),
	must("readonly", "MAXELEC=1 MAXREP=1"),
	reach("readonly", "REACH MAXELEC=1 MAXREP=1"),
	reach("readonly", "LATE MAXELEC=1 MAXREP=1"), // the limitation described in readonly.pml
	claim("readonly", "finishes", "LIVE MAXELEC=1 MAXREP=1"),
	must("locks", ""),
	must("locks", "TAKEOVER MAXCRASH=0"),
	reach("locks", "REACH"),
	claim("locks", "commits", "LIVE MAXCRASH=0").slow(),
	must("generations", ""),
	must("generations", "OLDSTOPS"),
	reach("generations", "REACH"),
	must("incarnation", ""),
	reach("incarnation", "REACH"),
	claim("incarnation", "available", "NOOPERATOR"),
	must("application", "DATABASE"),
	must("application", "RESTORE DATABASE").slow(),
	reach("application", "REACH_ORPHAN"),
	reach("application", "REACH_RELEASED RESTORE DATABASE NOREPEAT"),
	claim("application", "settles", "LIVE"),
	claim("application", "settles", "LIVE RESTORE DATABASE NOREPEAT").slow(),
	must("markers", ""),
	reach("markers", "REACH_HAZARD"),
	reach("markers", "REACH_DELETED"),
	claim("markers", "cleans", "LIVE"),
	must("splits", ""),
	reach("splits", "REACH"),
	must("pause", ""),
	reach("pause", "REACH"),
	must("held", "").slow(),
	reach("held", "REACH"),
	must("failover", "EXEMPT"),
	must("failover", "SUBMITTED EXEMPT"),
	must("failover", "PAYLOAD"),
	must("failover", "ORPHANS"),
	must("failover", "REPLAY"),
	must("failover", "AUTOACCEPT ORPHANS"),
	must("failover", "TXNS=2 EPOCHS=2"),
	must("failover", "SERVERS=3"),
	must("failover", "EPOCHS=4"),
	must("failover", "RAISES=2"),
	must("failover", "REWIND TXNS=2 EPOCHS=2"),
	reach("failover", "REACH_UNATTENDED EPOCHS=2"),
	reach("failover", "REACH_STUCK TXNS=2 SERVERS=1 EPOCHS=1"),
	reach("failover", "REACH_ORPHAN ORPHANS EPOCHS=2"),
	reach("failover", "REACH_FAILBACK"),
	reach("failover", "REACH_COPY_OF_ACCEPTED SERVERS=3"),
}

const (
	alone    = " MAXELEC=0 MAXCRASH=0 MAXREP=0 MAXLOSS=0"
	failover = " MAXELEC=1 MAXCRASH=0 MAXREP=0 MAXLOSS=0"
	calm     = " MAXATT=2 MAXELEC=1 MAXCRASH=0 MAXLATE=0"
)

// broken has the checks that disable one rule each. Each says what then goes wrong.
var broken = []check{
	without("twophase", "P1_EARLY_SEND"+alone,
		"The leader sends Commit when it proposes COMMIT. An ABORT (the budget ended) precedes it in the log and is applied first: "+
			"the client receives ABORT, and a participant commits."),
	without("twophase", "P1_EARLY_REPLY"+alone,
		"The leader tells the client COMMIT when it proposes it. An ABORT precedes it in the log: the participants roll back."),

	without("attempts", "P2_DECIDE_OTHER MAXATT=2 MAXELEC=1 MAXCRASH=0",
		"A late Decide from a stale worker is applied to the PREPARING record of another attempt: "+
			"an attempt commits that its participants have not prepared."),
	without("twophase", "P2_GUESSED_ABORT OVERLAP"+failover,
		"In the overlapped order, without attempts: a participant prepared before Begin was in the log asks a new leader, which knows nothing "+
			"and says ABORT. The client tries again, the same prepared branch votes yes, and COMMIT is decided."),

	without("attempts", "P3_ANSWER_BY_ID"+calm,
		"An inquiry about an attempt that never began is answered with the COMMIT of another attempt of the id: a participant is told to commit what it does not hold."),
	without("attempts", "P3_SETTLE_BY_ID"+calm,
		"A participant applies the ABORT of another attempt, which never began, to its prepared branch: the later Commit finds no branch."),
	without("attempts", "P3_LATE_BEGIN MAXATT=2 MAXELEC=1 MAXCRASH=0",
		"A Begin of an earlier term is applied in a later one, after the new leader said that the attempt can never begin."),
	without("attempts", "P3_BEGIN_TWICE MAXATT=2 MAXELEC=0 MAXCRASH=0",
		"A repeated Begin of a forgotten attempt is applied again: the second use of the id gets the outcome of the first."),
	without("floor", "P3_TWO_PENDING MAXATT=2 IDS=1",
		"A leader that was deposed makes a second attempt of an id it has already begun. It takes over the prepared branch of the first, "+
			"never begins and is aborted; the first is committed and finds no branch."),

	without("twophase", "P4_LAST_WINS"+alone,
		"COMMIT is applied after ABORT and changes the outcome: the client receives COMMIT, participants that received the ABORT roll back."),
	without("twophase", "P4_ABORT_UNLOGGED"+failover,
		"A new leader aborts what it finds PREPARING without logging it: one participant is sent Rollback, then all vote yes and COMMIT is decided."),

	without("twophase", "P5_VOTE_BEFORE_SYNC MAXELEC=0 MAXCRASH=1 MAXREP=0 MAXLOSS=0",
		"A participant votes before its branch is durable and crashes: the commit finds nothing there."),
	without("twophase", "P5_DECIDES_ALONE"+alone,
		"A participant times out and rolls back its prepared branch, while COMMIT is decided with its vote."),
	without("attempts", "P5_ACK_BEFORE_SYNC"+calm,
		"A participant acknowledges a Commit before it is durable: the transaction is forgotten while a branch is still prepared."),

	without("twophase", "P6_COMMIT_NOT_REMEMBERED MAXELEC=0 MAXCRASH=0 MAXREP=1 MAXLOSS=0",
		"A finished branch is not remembered: a second copy of the Prepare runs the work again, and the second copy of the Commit finds another branch."),
	without("twophase", "P6_VOTE_COUNTED_TWICE"+alone,
		"The same vote, received twice, is counted as two: COMMIT is decided with a participant that has prepared nothing."),
	without("twophase", "P6_TOMBSTONE_DROPPED"+alone,
		"A tombstone is dropped while messages are in flight: a late Rollback hits the next use of the id, which commits elsewhere."),
	without("attempts", "P6_OLD_PREPARE"+calm,
		"A late Prepare of a settled attempt is executed again: its branch is prepared after the record was forgotten."),
	without("attempts", "P6_ROLLBACK_NOT_REMEMBERED"+calm,
		"A Rollback leaves no tombstone: a late Prepare of that attempt is executed after the cluster has forgotten it."),
	without("attempts", "P6_TAKEOVER_VOLATILE MAXATT=2 MAXELEC=1 MAXLATE=0",
		"A participant votes for the attempt that took over, crashes, and holds the branch for the older attempt again: the Commit of the newer finds nothing."),
	without("attempts", "P6_NO_TAKEOVER CALM"+calm,
		"After a failover the branch of an attempt that never began blocks the new one, which is aborted."),
	without("floor", "P6_CHECKED_ON_ARRIVAL MAXATT=2 IDS=1 MAXELEC=0 MAXCRASH=0",
		"The journal is checked when a Prepare arrives and not in its write: a slow duplicate is prepared after the original has committed."),

	without("attempts", "P7_PENDING_IS_ABORT"+calm,
		"A leader answers ABORT about an attempt whose Begin is in flight in its own term. Then that Begin is applied, and COMMIT decided."),
	without("attempts", "P7_BEFORE_BARRIER"+calm,
		"A new leader answers before its barrier: the Begin is in its log but not applied, so it returns ABORT for an attempt that is committed later."),
	without("attempts", "P7_HIGHER_TERM"+calm,
		"A deposed leader answers ABORT about an attempt of a term above its own, which the new leader commits."),
	without("attempts", "P7_STALE_CLIENT"+calm,
		"A deposed leader answers a Submit from its stale state: the second use of an id gets the outcome of the first."),
	without("twophase", "P7_STALE_READ"+failover,
		"A deposed leader answers an inquiry from its copy, which has no decision: ABORT, while COMMIT is decided elsewhere."),
	without("twophase", "P7_INQUIRY_IS_LOGGED"+alone,
		"An inquiry about an unknown id writes an abort. One that comes after Forget makes a committed transaction an aborted one."),
	without("attempts", "P7_NO_INQUIRY LIVE MAXATT=1 MAXELEC=1 MAXCRASH=0 MAXLATE=0",
		"Without inquiries, a prepared branch whose Begin was lost with its leader stays prepared forever."),
	without("twophase", "P7_NO_INQUIRY OVERLAP"+failover, "The same, as a claim: a branch stays in doubt.").claims("doubt"),

	without("floor", "P8_DROP_WITHOUT_FLOOR MAXATT=2 IDS=1 MAXELEC=0 MAXCRASH=0",
		"A participant forgets a finished branch without a floor: a late Prepare of it is executed again, and its work committed twice."),
	without("floor", "P8_FLOOR_VOLATILE MAXATT=2 IDS=1 MAXELEC=0",
		"The floor is not durable in the write that drops: after a crash a late Prepare of a forgotten branch is executed again."),
	without("floor", "P8_DROP_UNFINISHED MAXATT=2 IDS=1 MAXELEC=0 MAXCRASH=0",
		"A branch below the floor is dropped although it is not finished: the pending Commit finds no branch."),
	without("floor", "P8_TOLD_UNFINISHED TOLD MAXATT=2 IDS=1 MAXELEC=0 MAXCRASH=0",
		"The leader's finished-below mark covers a transaction that is only decided: the participant drops it, and the pending Commit finds no branch."),
	without("floor", "P8_FINISH_EARLY MAXATT=2 IDS=1 MAXELEC=0 MAXCRASH=0",
		"Finish is logged before every branch has acknowledged, and the record is forgotten: a prepared branch can never learn its outcome."),
	without("floor", "P8_FLOOR_OVER_PREPARING MAXATT=2 IDS=1 MAXCRASH=0",
		"The floor of a leader passes a transaction that is PREPARING: its participants would refuse to prepare it."),
	without("floor", "P8_FLOOR_BEFORE_BARRIER MAXATT=2 IDS=1 MAXCRASH=0",
		"A new leader states a floor before its barrier: the Begin of an attempt below it is applied afterwards."),
	without("floor", "P8_FLOOR_STUCK LIVE MAXATT=2 MAXCRASH=0",
		"A Begin that was lost holds the floor down forever: nothing is forgotten any more.").claims("forgets"),
	without("twophase", "P8_FORGET_EARLY BUG_P7_INQUIRY_IS_LOGGED"+alone,
		"A transaction is forgotten after the first acknowledgement: the other participant's inquiry changes the outcome."),
	without("twophase", "P8_FORGET_EARLY MAXELEC=0 MAXCRASH=0 MAXREP=0 MAXLOSS=1",
		"A transaction is forgotten after the first acknowledgement and a message is lost: the other participant never gets the outcome.").claims("acked"),

	without("readonly", "P9_VOTE_OF_OLD_TERM MAXELEC=1 MAXREP=0",
		"A Prepare broke when its leader was lost and its vote ABORTED comes late: the new leader counts it and aborts a transaction that all would vote for."),
	without("readonly", "P9_VOTES_NOT_IN_DECIDE MAXELEC=1 MAXREP=0",
		"Decide does not carry the votes: a new leader sends Commit to a participant that voted READ_ONLY and holds nothing, and gets an alarm for it."),
	without("readonly", "P9_READ_ONLY_TOLD_COMMIT MAXELEC=0 MAXREP=1",
		"A late Prepare leaves a branch at a participant whose counted vote was READ_ONLY; its inquiry is answered COMMIT, and work that the transaction does not have is done."),
	without("readonly", "P9_READ_ONLY_OWES LIVE MAXELEC=0 MAXREP=0",
		"The leader waits for the acknowledgement of a READ_ONLY branch, which is never sent: the transaction never finishes.").claims("finishes"),
	without("readonly", "P9_NO_RESUME LIVE MAXELEC=1 MAXREP=0",
		"A new leader does not resume a PREPARING transaction, which stays undecided.").claims("finishes"),
	without("twophase", "P9_NO_RESUME"+failover,
		"The same, seen by the client: it never gets an answer.").claims("answer"),

	without("twophase", "P10_ERROR_IS_ABORT"+failover,
		"A deposed leader reports the error of its proposal as ABORT, although the entry is committed."),
	without("attempts", "P10_LATE_SUBMIT"+calm,
		"A Submit that was delayed until its id was forgotten begins it again: the client was told ABORT, and then its work is committed."),

	without("locks", "P12_WAITS_FOR_ANY MAXCRASH=0",
		"Younger transactions also wait for older ones: two transactions each hold a key and wait for the other's.").stuck(),
	without("locks", "P12_NOT_CHECKED_AGAIN MAXCRASH=0",
		"Wait-die is checked only on arrival. The holder finishes, the older of two waiters gets the lock, and the younger keeps waiting for it.").stuck(),
	without("locks", "P12_WOUNDS MAXCRASH=0",
		"An older transaction takes the lock from a prepared branch: a transaction that is told to commit does not hold its key any more."),
	without("locks", "P12_OLD_PREPARE_WAITS_ON TAKEOVER MAXCRASH=0",
		"After a failover a transaction has two ages: the Prepare of its older attempt still waits for a lock, its newer attempt holds another. That allows a cycle of waits.").stuck(),
	without("locks", "P12_AGE_NOT_INHERITED NT=2 LIVE MAXCRASH=0",
		"A retry loses its age, so newer transactions can starve it.").claims("commits"),

	without("generations", "P14_JUDGES_OLDER_GENERATION OLDSTOPS",
		"A cluster restored from a backup answers about an attempt that it does not have: never begun, ABORT. The other participant had committed it before the restore."),
	without("generations", "P14_RESUMES_OLDER_GENERATION OLDSTOPS",
		"A restored cluster aborts a transaction that was PREPARING in the backup but committed in the lost log."),
	without("generations", "P14_ATTEMPT_WITHOUT_GENERATION OLDSTOPS",
		"Attempts carry no generation: the rollback of the client's second try hits the prepared branch of the first, which the other participant committed."),
	without("generations", "P14_TAKES_OVER_OLDER_GENERATION OLDSTOPS",
		"The client's second try takes over the branch of the older generation and is aborted; the other participant had committed the first."),
	without("generations", "P14_DONE_AGAIN OLDSTOPS",
		"A participant repeats work that it committed in an older generation when the id is submitted to the restored cluster."),
	without("incarnation", "P14_NO_INCARNATION NOOPERATOR",
		"A copy of older data under the same name votes: a transaction commits on data in which an acknowledged one is missing."),
	without("incarnation", "P14_RESTORED_UNDER_OLD_NAME NOOPERATOR",
		"Restored data keep their incarnation: the same."),
	without("incarnation", "P14_ANNOUNCE_REPLACES NOOPERATOR",
		"Data that announce themselves replace the registered ones without an operator: the same."),
	without("incarnation", "P14_PENDING_STOPS NOOPERATOR",
		"A new incarnation blocks the name until an operator acts, which takes the healthy participant out of service.").claims("available"),

	without("markers", "A1_NO_NONCE",
		"A late repetition of the call prepares under the name of the committed branch, whose marker is deleted. A delayed Commit commits the work again."),

	without("application", "A3_AGENT_DECIDES_ALONE",
		"An agent rolls back an old branch without asking, and the run commits."),
	without("application", "A3_CALLER_GIVES_UP",
		"The caller rolls back its own branch while the outcome is unknown, and the run commits."),
	without("application", "A3_REJECTION_IS_ABORT",
		"The caller takes a rejected Submit for an abort. A copy of that Submit, which a proxy or a node has made, commits."),
	without("application", "A3_PRESUMED_IS_ABORT",
		"The caller takes any accepted Release for an abort. Its run has committed, and only the outcome is left."),
	without("application", "A3_RELEASE_IGNORES_RECORD",
		"A Release refuses a run that has a record, although its Submit commits."),

	without("application", "A4_UNLOGGED_ROLLBACK",
		"The cluster answers ROLLBACK about an unknown run and logs nothing. Then the run's Submit arrives and commits."),
	without("application", "A4_ANSWER_FROM_OTHER_RUN",
		"The cluster answers ROLLBACK because another run has the id, and logs nothing. That run is forgotten, and this one commits."),
	without("application", "A4_REFUSES_WHILE_PREPARING",
		"The cluster refuses a run whose ordinary branches are still voting. They vote yes."),
	without("application", "A4_COMMIT_BY_RUN",
		"An agent commits every branch of a committed run, including a repetition of the call whose receipt nobody got."),
	without("application", "A4_COMMIT_BY_OUTCOME",
		"The cluster answers COMMIT from an outcome, which knows no run: a branch of another run of the id commits."),
	without("application", "A4_OUTCOME_WAITS LIVE",
		"The cluster refuses no run while it has an outcome of the id: an orphan keeps its locks for the whole retention.").claims("settles"),
	without("application", "A4_UNLISTED_WAITS LIVE",
		"A branch that the committed record does not list gets no answer, and keeps its locks.").claims("settles"),

	without("application", "A5_FINISH_UNCHECKED",
		"The caller's branch counts as committed without a look at the database. The caller stops, the record is dropped, and the agent rolls the branch back."),
	without("markers", "A5_GONE_IS_COMMITTED",
		"A branch that is no longer prepared counts as committed: nobody notices that an administrator has rolled it back."),
	without("markers", "A5_HELD_IS_GONE",
		"The agent's COMMIT fails because the caller's session holds the branch. The agent finds no marker and reports a false hazard."),
	without("markers", "A5_MARKER_READ_FIRST",
		"The agent finds no marker, the caller commits, and the agent finds no branch: a false hazard."),

	without("application", "A6_IGNORES_SINCE",
		"A Submit is accepted after the refusal of its run was forgotten: it commits a branch that was rolled back."),
	without("application", "A6_SINCE_REPLACED",
		"The caller repeats an expired Submit with a new since: the same."),
	without("application", "A6_REFUSAL_LEAVES_NO_TRACE",
		"Forgetting a refusal does not raise the highest forgotten index: the same."),
	without("application", "A6_REFUSAL_BEFORE_RECORD",
		"A late question logs a refusal when only the outcome of the commit is left. A repeated Submit is answered from the refusal."),
	without("application", "A6_REFUSAL_BEFORE_EXPIRED",
		"A late question logs a refusal of a committed run. The commit is forgotten, and a repeated Submit is answered from the refusal."),
	without("application", "A6_ABORT_OF_OTHER_RUN",
		"A Submit is answered ABORT from the record of another run. That run is forgotten, and a copy of the Submit commits."),

	without("application", "A7_PRESUMES_OLDER_GENERATION RESTORE NOREPEAT",
		"A restored cluster presumes the abort of a branch of an older generation, which the lost log has committed."),
	without("application", "A7_PRESUMES_NEWER_GENERATION RESTORE NOREPEAT",
		"The old cluster still runs and presumes the abort of a branch of the restored one, which commits it."),
	without("application", "A7_SUBMIT_OF_OLDER_GENERATION RESTORE NOREPEAT",
		"A restored cluster commits a receipt of an older generation. The old cluster still runs and has refused that branch."),
	without("application", "A7_PRESUMES_OLDER_EPOCH DATABASE NOREPEAT",
		"A restored database brings back a committed branch as prepared. The record is gone, and the agent applies a presumed rollback."),
	without("application", "A7_ROLLBACK_BEFORE_ACCEPT DATABASE NOREPEAT",
		"The same, before an operator has accepted the database and the epoch has risen."),
	without("application", "A7_PROOF_DESPITE_OUTCOME",
		"A Release counts as proof that its run has not committed, although an outcome of the id is left. It is that run's commit."),
	without("application", "A7_PROOF_DESPITE_FORGETTING",
		"A Release with an expired since counts as such a proof. The commit is forgotten."),
	without("application", "A7_PROOF_OF_OLDER_GENERATION RESTORE NOREPEAT",
		"A Release with a since of an older generation counts as such a proof. The commit was in the lost log."),

	without("markers", "A8_MARKER_AFTER_COMMIT",
		"The marker is written after the commit, in another transaction. The agent looks in between and reports a false hazard."),
	without("markers", "A8_MARKER_NOT_LAST",
		"A statement fails after the marker was written, so PREPARE rolls back without an error. The run commits without that branch."),
	without("markers", "A8_DELETED_WHEN_CONFIRMED",
		"The agent deletes the marker when it confirms the commit. A new leader asks again and gets a false hazard."),
	without("markers", "A8_ASKS_BEFORE_READING",
		"The agent hears that the run has no record, before its Submit, and deletes the marker that appears later: a false hazard."),
	without("markers", "A8_UNVERIFIED_LEADER",
		"A deposed leader has no record of the run and lets the agent delete the marker: a false hazard."),
	without("markers", "A8_DELETED_WHILE_IDS_LOST",
		"A restored cluster lets the agent delete the marker of a run that it has lost. An operator commits the run: a false hazard."),
	without("markers", "A8_KEPT_WITHOUT_RECORD LIVE",
		"A marker is deleted only while its finished record exists: one that the agent reads later stays forever.").claims("cleans"),
	without("markers", "A8_OLDER_GENERATION_KEPT LIVE",
		"Markers of an older generation whose record is lost stay forever.").claims("cleans"),
	without("splits", "A8_DELETED_BEFORE_DECISION",
		"The marker of a branch that was committed by hand is deleted because its run has no record yet. A later refusal splits the run without an alert."),
	without("splits", "A8_EVIDENCE_EXPIRES",
		"The marker of a split is deleted when the refusal expires, before an operator has seen it."),
	without("splits", "A8_SPLIT_DESPITE_EXPIRY",
		"A commit has expired, and a late branch causes a refusal. An old marker then raises a false alarm."),
	without("splits", "A8_SPLIT_DESPITE_OUTCOME",
		"The same while the outcome of the commit is left."),
	without("splits", "A8_SPLIT_DESPITE_RESTORE",
		"The same after the cluster has lost the commit."),

	without("pause", "S2_COMMITS_GO_ON",
		"A transaction is decided and commits between the two snapshots."),
	without("pause", "S3_NO_DRAIN",
		"An earlier commit is applied in only one database when the snapshots are taken."),
	without("pause", "S3_PROPOSAL_MISSED",
		"The pause waits only for logged commits. One that was on its way to the log is applied between the snapshots."),
	without("pause", "S4_NO_QUORUM",
		"A deposed leader confirms its pause, while its successor has committed."),
	without("pause", "S4_LIMIT_IGNORED",
		"A late caller trusts a pause that has ended at its limit."),
	without("pause", "S6_CLEARED_AFTER_RESUME",
		"The stamps outlast the pause. One recovery stops after a later commit, and still finds its stamp."),
	without("pause", "S7_STAMPED_SERVER_CHECKED",
		"The old cluster commits a branch that was prepared at the point. The other database has none."),

	without("held", "H2_PARALLEL_CALLS",
		"Two calls leave with the same ticket. The second undoes the first, and the caller counts on both."),
	without("held", "H2_TWO_REQUESTS_AT_ONCE",
		"A hold serves a call and its copy at once. The copy undoes work that then gets a ticket."),
	without("held", "H2_NESTED_TICKET_LOST",
		"A service returns only its own ticket. The run commits without the work of the service that it called."),
	without("held", "H2_TICKETS_OF_FAILURE",
		"The caller keeps a ticket of a failed call, whose nested work then commits."),
	without("held", "H2_READ_ONLY_IGNORES_CALLS",
		"A failed request counts as read-only although its call has written. That write commits."),
	without("held", "H3_COUNTED_STEPS",
		"Steps are numbered. The copy of a call gets the ticket of the original, and commits in its place."),
	without("held", "H3_NO_ROLLBACK_AT_CALL",
		"A call continues from the latest work, and so sees and commits that of a failed call."),
	without("held", "H3_NO_ROLLBACK_AT_PREPARE",
		"The prepare takes the latest work, which includes a call whose response was lost."),
	without("held", "H3_UNDONE_STEP_VALID",
		"A step that was rolled back is still accepted. The run commits without its work."),
	without("held", "H3_UNKNOWN_STEP_BEGINS",
		"After a hold is lost, the next call begins a new branch. The run commits without the earlier calls."),
	without("held", "H3_LATER_CALL_RESTARTS",
		"A later call starts the branch again for a new snapshot, which ends the locks of the earlier calls."),
	without("held", "H5_TICKET_NOT_DONE",
		"The caller submits although a nested hold was not prepared."),
	without("held", "H6_DROP_AFTER_PREPARE",
		"A late drop rolls back a prepared branch of a run that commits."),
	without("held", "H6_REOPENS_PREPARED",
		"A late copy of a call rolls back the prepared branch in order to continue it."),

	without("failover", "F1_RAISE_UNADMITTED",
		"The watermark of a server that lacks a commit is raised before its check. No check looks for that commit any more."),
	without("failover", "F1_RAISE_ANYWHERE",
		"A raise reaches a copy that lacks a commit below it."),
	without("failover", "F1_INDEX_READ_LATER",
		"The leader reads the epoch, and the index after a failover. The former primary's watermark covers a commit that it has not applied."),
	without("failover", "F1_LATE_RAISE_LOWERS RAISES=2 SERVERS=1",
		"A late raise lowers the watermark below a dropped record. After a plain restart the cluster cannot tell."),
	without("failover", "F1_LOGGED_BEFORE_WRITE EPOCHS=2",
		"The watermark is logged, a record is dropped, and the server restarts before the write: the cluster cannot tell."),
	without("failover", "F1_OLD_WATERMARK_LOGGED EPOCHS=2",
		"The former primary's watermark is logged after the admission of a server that lags. That server refuses each raise."),
	without("failover", "F1_DELETE_UNFINISHED EPOCHS=2",
		"The evidence of an unfinished commit is deleted. A restart reports the commit as lost."),
	without("failover", "F1_DELETE_ABOVE_WATERMARK EPOCHS=2",
		"The same for a commit that has finished above the watermark."),
	without("failover", "F1_DELETE_UNCHECKED EPOCHS=2",
		"A permission to delete is used on a copy whose watermark is lower. Its check reports a commit that it has."),
	without("failover", "F1_DROP_ABOVE_WATERMARK EPOCHS=2",
		"The retention drops a record above the watermark during an outage. After a plain restart the cluster cannot tell."),
	without("failover", "F1_DROP_LEAVES_NO_TRACE EPOCHS=2",
		"The state does not remember what it has dropped, and admits a copy that lacks a forgotten commit."),
	without("failover", "F1_RAISE_OVER_GAP REWIND TXNS=2 EPOCHS=1",
		"The data go back under a running server, and the next raise covers the commits that are gone."),
	without("failover", "F2_COPY_PREPARES EPOCHS=1",
		"A copy prepares a branch with the epoch in its row. The commit is not on the admitted server."),
	without("failover", "F2_OLD_RECEIPT EPOCHS=2",
		"A receipt of the former primary commits after the new server's check."),
	without("failover", "F2_OLD_VOTE SUBMITTED EPOCHS=2",
		"The same for a vote."),
	without("failover", "F2_RECEIPT_CHECKED_ONCE PAYLOAD EPOCHS=2",
		"The same for a receipt that was valid at the Begin, and is not checked at the Decide."),
	without("failover", "F2_VOTE_FROM_ANY_SERVER SUBMITTED EPOCHS=1",
		"An agent prepares on a copy, and votes with the epoch of the admitted server."),
	without("failover", "F2_ACK_FROM_ANY_SERVER EPOCHS=1",
		"An agent answers a Commit from a copy. The transaction finishes, and the watermark passes a branch that is still prepared."),
	without("failover", "F2_COMMIT_BEFORE_ADMISSION EPOCHS=2",
		"A Commit finds no branch on a server that is not checked yet. The branch becomes heuristic, so the check reports no loss."),
	without("failover", "F2_PRESUMES_FOR_FORMER_PRIMARY ORPHANS EPOCHS=2",
		"An agent finds the branch of a forgotten commit on the former primary, asks, and rolls it back."),
	without("failover", "F2_PRESUMES_BEFORE_ADMISSION ORPHANS EPOCHS=2",
		"The same on a new server before its check."),
	without("failover", "F2_ANSWER_ON_ANY_SERVER ORPHANS EPOCHS=2",
		"A late answer about a branch that has committed on the former primary rolls it back on the new server."),
	without("failover", "F4_SKIPS_FINISHED EPOCHS=2",
		"The check looks only for unfinished commits, and admits a server that lacks a finished one."),
	without("failover", "F4_SKIPS_UNFINISHED EPOCHS=2",
		"The check looks only for finished commits, and admits a server that lacks an unfinished one."),
	without("failover", "F4_FROM_LOGGED_WATERMARK EPOCHS=2",
		"The check starts at the logged watermark instead of the server's, and misses what a lagging server lacks."),
	without("failover", "F4_LOOKS_BELOW_WATERMARK EPOCHS=2",
		"The check looks for a commit below the watermark, whose evidence is deleted: a false alarm."),
	without("failover", "F4_REPORTS_READ_ONLY EXEMPT EPOCHS=2",
		"A branch that voted READ_ONLY has no evidence, and is reported as lost."),
	without("failover", "F4_REPORTS_HEURISTIC EXEMPT EPOCHS=2",
		"The same for a heuristic branch."),
	without("failover", "F4_REPORTS_GIVEN_UP EXEMPT EPOCHS=2",
		"The same for a branch that was given up."),
	without("failover", "F4_SKIPS_HEURISTIC ORPHANS",
		"An accepted loss makes a branch heuristic. The former primary returns with that branch prepared, the check does not commit it, and a presumed abort rolls it back."),
	without("failover", "F4_EVIDENCE_READ_FIRST EPOCHS=2",
		"The check finds no evidence, the caller commits, and the check finds no prepared branch: a false alarm."),
	without("failover", "F4_LEAVES_PREPARED EPOCHS=2",
		"The check leaves a branch prepared that the former primary confirms. The watermark passes it."),
	without("failover", "F4_WATERMARK_READ_ONCE REPLAY EPOCHS=2",
		"During the check, the server applies a raise and the deletion of evidence from the former primary's log: a false alarm."),
	without("failover", "F4_RESULT_OF_OTHER_EPOCH",
		"The late result of one server's check admits another, which lacks a commit."),
	without("failover", "F4_LOGGED_WATERMARK_STAYS EPOCHS=2",
		"The logged watermark stays above that of a server that lags but lacks nothing. That server refuses the admission's write."),
	without("failover", "F5_ADMITS_LOSS EPOCHS=2",
		"A server that lacks a commit is admitted without an operator."),
	without("failover", "F5_ADMITS_INCOMPLETE EPOCHS=2",
		"The same after an incomplete check."),
	without("failover", "F5_WRITE_BEFORE_ADMISSION EPOCHS=2",
		"The row is written before the admission is logged. The watermark covers a loss that the log has not accepted, and the next check would not find it."),
	without("failover", "F5_OLDER_EPOCH_WRITTEN RAISES=2",
		"A server is admitted a second time without a restart. A late raise puts its former epoch back into the row, so each receipt is a conflict."),
	without("failover", "F6_CONSENT_OF_OTHER_EPOCH SERVERS=3",
		"An operator accepts the loss of one server, and that admits another."),
	without("failover", "F6_SETTING_COVERS_CANNOT_TELL EPOCHS=2",
		"The setting accept-lost-commits admits a server after an incomplete check."),
	without("failover", "F6_ONLY_FOUND_LEAVE_LIST",
		"The former primary returns with a lost commit below its watermark. No check looks for it, so it stays on the list."),
	without("failover", "F6_FOUND_LOSS_UNLISTED",
		"An accepted loss is taken off the list because the former primary has the commit. The watermark of the server that lacks it still covers it."),
	without("failover", "F6_ACCEPTED_LOSS_BLOCKS",
		"After a plain restart, a loss must be accepted a second time."),
	without("failover", "F6_ACKNOWLEDGED_CHECKED_AGAIN",
		"The same for an acknowledged loss whose transaction is not yet below the watermark."),
	without("failover", "F6_PRESUMES_AFTER_INCOMPLETE ORPHANS EPOCHS=2",
		"After an incomplete check, a presumed abort rolls back the branch of a forgotten commit."),
	without("failover", "F6_COMPLETE_CHECK_ENDS_DOUBT ORPHANS",
		"The same after a restart, whose check is complete."),
}
