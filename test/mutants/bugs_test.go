package mutants

import "github.com/concordat-tx/concordat/test/support/overlay"

// bug is one bug that the suites must find.
type bug struct {
	name        string
	rule        string // the rule of protocol.md, interactive-protocol.md, failover.md or pause.md in docs/design that it breaks
	description string
	code        []overlay.Edit
}

// bugs lists the seeded bugs. If an edit no longer matches the source, rewrite the bug for the new code.
var bugs = []bug{
	{"commit-before-decide", "P1", "the leader sends the Commits when the votes are in, before the decision is logged", []overlay.Edit{
		overlay.Before("node/internal/coordinator/transactions/decide.go", `t.propose(twophase.DecideCommand(t.shared.driver), 0, t.applied)`,
			`if mutants.On("commit-before-decide") && twophase.DecideCommand(t.shared.driver).GetDecide().GetCommit() { for i := range t.participants { t.settle(i, twophase.Commit) } }`),
	}},
	{"leader-counted-early", "P1", "a follower's acknowledgement commits an entry that the leader is still writing", []overlay.Edit{
		overlay.Replace("cluster/internal/transport/transport.go", `err == nil && n > 0 {`, `err == nil && n > 0 && !mutants.On("leader-counted-early") {`),
	}},
	{"single-voter-does-not-wait", "P1", "the only voter commits an entry that it is still writing", []overlay.Edit{
		overlay.Replace("cluster/open.go", `len(r.voters()) > 1`, `(len(r.voters()) > 1 || mutants.On("single-voter-does-not-wait"))`),
	}},
	{"commit-at-deadline", "P2", "a vote that is missing at the deadline counts as a yes", []overlay.Edit{
		overlay.Replace("node/internal/twophase/step.go", `case missing < 0:`, `case missing < 0, now >= d.deadline && mutants.On("commit-at-deadline"):`),
	}},
	{"stands-by-id", "P3", "an inquiry about one attempt is answered with the outcome of another attempt of the same id", []overlay.Edit{
		overlay.Replace("fsm/query.go", `t.Attempt != a && !superseded ||`, `t.Attempt != a && !superseded && !mutants.On("stands-by-id") ||`),
	}},
	{"snapshot-forgets-attempts", "P3", "a snapshot leaves out which attempts began", []overlay.Edit{
		overlay.After("fsm/snapshot.go", `s.attempts = slices.Clone(m.attempts)`, `if mutants.On("snapshot-forgets-attempts") { s.attempts = attemptSet{} }`),
	}},
	{"last-decision-wins", "P4", "a Decide(ABORT) changes a transaction that is decided to commit", []overlay.Edit{
		overlay.Replace("node/internal/twophase/driver.go", `		d.decision = &Decision{Reason: reason}
	}
`, `		d.decision = &Decision{Reason: reason}
	}; if mutants.On("last-decision-wins") && d.rec.State == fsm.Committing { d.decision = &Decision{Reason: reason}; return d.propose(now, Decide) }
`),
		overlay.After("fsm/apply_txn.go", `old, to, rejected := m.checkTransition(id, attemptFrom(c.GetAttempt()), event)`,
			`if mutants.On("last-decision-wins") && event == EventDecideAbort && m.txns[id] != nil && m.txns[id].State == Committing { old, to, rejected = m.txns[id], Aborting, nil }`),
	}},
	{"vote-before-sync", "P5", "the participant votes before its write is synced", []overlay.Edit{
		// Dummy writes absorb the regular response after the sync.
		overlay.Before("participant/internal/store/commit.go", `start := time.Now()`,
			`if mutants.On("vote-before-sync") { complete(batch, nil); for i := range batch { batch[i] = &write{synced: func() {}, result: make(chan error, 1)} } }`),
	}},
	{"finished-not-remembered", "P6", "a participant forgets a branch as soon as it is committed", []overlay.Edit{
		overlay.After("participant/resource/journal.go", `next.Committed = append(slices.Clip(e.Committed), ref)`,
			`if mutants.On("finished-not-remembered") { next.Committed, next.Max = nil, Attempt{} }`),
	}},
	{"undecided-is-abort", "P7", "an inquiry about an undecided transaction is answered with ABORT", []overlay.Edit{
		overlay.Replace("node/internal/twophase/outcome.go", `	case fsm.NeverBegun:`, `		if mutants.On("undecided-is-abort") { o.Answer = pb.BranchOutcome_ABORT }; case fsm.NeverBegun:`),
	}},
	{"follower-says-never", "P7", "a follower that does not know an attempt says that it never began", []overlay.Edit{
		overlay.Before("node/internal/twophase/outcome.go", "if leads {\n\t\t\to.Answer = v", `if mutants.On("follower-says-never") { o.Answer = pb.BranchOutcome_ABORT; break }`),
	}},
	{"floor-too-high", "P8", "the floor is above attempts that are still PREPARING", []overlay.Edit{
		overlay.Before("node/internal/twophase/attempts.go", `return a.lowest(&a.open)`, `if mutants.On("floor-too-high") { next := a.Last(); next.Sequence++; return next }`),
	}},
	{"told-unfinished", "P8", "the leader reports decided but unfinished transactions as finished", []overlay.Edit{
		overlay.Before("node/internal/twophase/attempts.go", `return a.lowest(&a.unfinished)`,
			`if mutants.On("told-unfinished") { return a.lowest(&a.open) }`),
	}},
	{"no-resume", "P9", "a new leader does not resume unfinished transactions", []overlay.Edit{
		overlay.Before("node/internal/coordinator/transactions/resume.go", `var resumed []*transaction`, `if mutants.On("no-resume") { return func() {} }`),
	}},
	{"abort-at-takeover", "P9", "a new leader aborts PREPARING transactions", []overlay.Edit{
		overlay.Before("node/internal/coordinator/transactions/resume.go", `t.start(rec)`, `if mutants.On("abort-at-takeover") {
			t.post(func(now time.Duration) []twophase.Effect { return t.shared.driver.OnAbort(now, &fsm.Reason{Message: "there is a new leader"}) })
		}`),
	}},
	{"batch-presumes-abort", "P9", "the leader sends ABORT for every branch of a batch", []overlay.Edit{
		overlay.Before("node/internal/coordinator/transactions/backlog.go", `return req`,
			`if mutants.On("batch-presumes-abort") { for _, d := range req.Decisions { d.Outcome = pb.Outcome_ABORT } }`),
	}},
	{"batch-acknowledges-all", "P5", "the response to a batch acknowledges the branches that failed or are still running", []overlay.Edit{
		overlay.Replace("participant/internal/server/settle.go", `= done[i].Load()`, `= done[i].Load() || mutants.On("batch-acknowledges-all")`),
	}},
	{"unknown-is-abort", "P10", "a leader that loses its leadership tells its callers ABORT", []overlay.Edit{
		overlay.Before("node/internal/coordinator/transactions/submit.go", "if err == nil && wait == ",
			`if err != nil && mutants.On("unknown-is-abort") && rec != nil { lost := *rec; lost.State = fsm.Aborted; return View{Record: &lost}, nil }`),
	}},
	{"prepared-times-out", "P11", "a participant rolls a prepared branch back after a second", []overlay.Edit{
		overlay.Before("participant/internal/server/inquire.go", `for ref, age := range q.doubt.overdue(`,
			`if mutants.On("prepared-times-out") { for ref := range q.doubt.overdue(time.Now(), time.Second, q.isSettling) { q.settleLater(ref, rollback, 0) } }`),
	}},
	{"no-wait-die", "P12", "a younger transaction waits for an older one", []overlay.Edit{
		overlay.Replace("participant/kv/grant.go", `func (l *lock) abortYounger() bool {`, `func (l *lock) abortYounger() bool { if mutants.On("no-wait-die") { return false }`),
		// The simulation detects this bug by the resulting timeouts.
		overlay.Replace("participant/kv/lock.go", `if !o.waitUntil.IsZero() {`, `if !o.waitUntil.IsZero() && !mutants.On("no-wait-die") {`),
	}},
	{"locks-beside-down", "P12", "a transaction takes locks at a healthy participant while it waits for one that is down", []overlay.Edit{
		overlay.Replace("node/internal/twophase/order.go", `if b.Answer.Vote != fsm.VoteNone {`, `if b.Answer.Vote != fsm.VoteNone || mutants.On("locks-beside-down") {`),
	}},
	{"unlock-at-vote", "P13", "locks are released when the branch is prepared", []overlay.Edit{
		overlay.After("participant/kv/prepare.go", `tx.prepared = true`, `if mutants.On("unlock-at-vote") { s.locks.release(tx.owner) }`),
	}},
	{"locks-not-restored", "P13", "a restarted participant does not take the locks of its prepared branches", []overlay.Edit{
		overlay.Before("participant/kv/open.go", `s.locks.keep(o, `, `if mutants.On("locks-not-restored") { r.KV = nil }`),
	}},
	{"read-does-not-wait", "P13", "a plain read does not wait for a prepared writer", []overlay.Edit{
		overlay.Replace("participant/kv/read.go", "t.blockerOf(r); writer == nil {\n\t\tdefer", `t.blockerOf(r); writer == nil || mutants.On("read-does-not-wait") { defer`),
	}},
	{"any-name", "P14", "a participant accepts messages for another one", []overlay.Edit{
		overlay.Replace("participant/internal/server/fence.go", `case p.GetParticipant() != name:`, `case p.GetParticipant() != name && !mutants.On("any-name"):`),
		overlay.Replace("participant/internal/server/fence.go", `b.GetParticipant() != s.cfg.Name {`, `b.GetParticipant() != s.cfg.Name && !mutants.On("any-name") {`),
		overlay.Replace("participant/kv/serve.go", `participant != own {`, `participant != own && !mutants.On("any-name") {`),
		overlay.Replace("rpc/auth/handshake.go", `c.peer.Identity != want:`, `c.peer.Identity != want && !mutants.On("any-name"):`),
	}},
	{"swallow-write-error", "P15", "a failed write is retried, and the process keeps running", []overlay.Edit{
		overlay.Before("cluster/internal/logstore/watchdog.go", `err = fmt.Errorf("%s: %s: %w", file, operation, err)`, `if mutants.On("swallow-write-error") && Catch(hooked) == nil { return nil }`),
	}},
	{"short-ids", "P16", "the journal's keys are truncated, so that ids collide", []overlay.Edit{
		overlay.Before("participant/internal/store/tx.go", `return append(append(make([]byte`, `if mutants.On("short-ids") && space == spaceJournal { key = key[:min(len(key), 3)] }`),
	}},
	{"closed-is-open", "P18", "a transaction may begin at a participant that is being removed", []overlay.Edit{
		overlay.Replace("fsm/registry.go", `return p.State == ParticipantActive }`, `return p.State == ParticipantActive || mutants.On("closed-is-open") }`),
	}},
	{"remove-at-once", "P18", "a participant is removed while branches of it are open", []overlay.Edit{
		overlay.Replace("fsm/registry.go", `if m.unsettled[old.Name] == 0 {`, `if m.unsettled[old.Name] == 0 || mutants.On("remove-at-once") {`),
	}},
	{"impaired-leader-stays", "P19", "a leader that finds itself impaired keeps leading", []overlay.Edit{
		overlay.Before("cluster/giveway.go", `r.giveWay(term, reason)`, `if mutants.On("impaired-leader-stays") { continue }`),
	}},
	{"receipt-decides-alone", "A2", "a Begin with a receipt decides COMMIT without the votes of its payloads", []overlay.Edit{
		overlay.Before("fsm/run.go", `return len(c.GetBranches()) > 0 &&`,
			`if mutants.On("receipt-decides-alone") { return slices.ContainsFunc(c.GetBranches(), (*fsmpb.BeginBranch).GetApplication) }`),
	}},
	{"refused-run-begins", "A3", "a Begin does not check for a refusal of its run", []overlay.Edit{
		overlay.Replace("fsm/run.go", `case m.refusal(id, run) != NotRefused:`, `case m.refusal(id, run) != NotRefused && !mutants.On("refused-run-begins"):`),
		overlay.Replace("node/internal/coordinator/transactions/submit.go", `refusal != fsm.NotRefused {`, `refusal != fsm.NotRefused && !mutants.On("refused-run-begins") {`),
	}},
	{"refusal-while-preparing", "A4", "a run whose record is PREPARING is refused", []overlay.Edit{
		overlay.Replace("fsm/run.go", `t.Run == run && !t.Refused {`, `t.Run == run && !t.Refused && !(t.State == Preparing && mutants.On("refusal-while-preparing")) {`),
	}},
	{"commit-by-run", "A4", "every branch of a committed run is committed, also one that its record does not list", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/interactive/outcomes.go", `rec.Lists(participant, b.Name):`, `(rec.Lists(participant, b.Name) || mutants.On("commit-by-run")):`),
	}},
	{"unlogged-rollback", "A4", "the leader has a branch rolled back at its timeout without logging a refusal", []overlay.Edit{
		overlay.Before("node/internal/coordinator/interactive/outcomes.go", `var runs []*fsmpb.RefuseRuns_Run`, `if mutants.On("unlogged-rollback") { return nil }`),
		overlay.Before("node/internal/coordinator/interactive/outcomes.go", `if d, lost := rs.DecisionOf(`,
			`for _, late := range timedOut { if mutants.On("unlogged-rollback") && late == b { refusal = max(refusal, fsm.RefusedPresumed) } }`),
	}},
	{"own-not-confirmed", "A5", "the leader counts a caller's own branch as settled without asking its agent", []overlay.Edit{
		overlay.Before("node/internal/coordinator/participants/batch.go", `if !c.Own {`, `if c.Own && mutants.On("own-not-confirmed") { c.Response.(*pb.SettleResponse).Settled = pb.Settled_SETTLED_DONE; go c.Done(nil); return }`),
	}},
	{"since-ignored", "A6", "a run may begin after its refusal was forgotten", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/transactions/submit.go", `m.Expired(req.GetSince()) {`, `m.Expired(req.GetSince()) && !mutants.On("since-ignored") {`),
		overlay.Replace("fsm/apply_txn.go", `EventBegin, c.GetHasSince(),`, `EventBegin, c.GetHasSince() && !mutants.On("since-ignored"),`),
	}},
	{"older-generation-presumed", "A7", "a branch of an older generation is rolled back at its timeout", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/interactive/outcomes.go", `case b.Generation != rs.State.Generation:`, `case b.Generation != rs.State.Generation && !mutants.On("older-generation-presumed"):`),
		overlay.Replace("node/internal/coordinator/interactive/outcomes.go", `&& b.Generation == rs.State.Generation &&`, `&& (b.Generation == rs.State.Generation || mutants.On("older-generation-presumed")) &&`),
		overlay.Replace("participant/internal/server/application.go", `d.Generation < generation {`, `d.Generation < generation && !mutants.On("older-generation-presumed") {`),
	}},
	{"marker-deleted-early", "A8", "a marker is deleted before its run is finished", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/interactive/markers.go", `m.RunUnfinished(b.ID, b.Run):`, `m.RunUnfinished(b.ID, b.Run) && !mutants.On("marker-deleted-early"):`),
		overlay.Replace("fsm/database.go", `return !t.State.Finished() ||`, `if !t.State.Finished() && mutants.On("marker-deleted-early") { return false }; return !t.State.Finished() ||`),
	}},
	{"evidence-above-watermark", "F1", "the evidence of a finished commit is deleted before the watermark has passed it", []overlay.Edit{
		overlay.Replace("fsm/database.go", `m.position(t.FinishIndex) > p.Database.Watermark`, `m.position(t.FinishIndex) > p.Database.Watermark && !mutants.On("evidence-above-watermark")`),
	}},
	{"journal-above-watermark", "F1", "a fence lets a database forget finished branches that its watermark has not passed", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/participants/fence.go", `case fence.GetInstance() == "":`, `case fence.GetInstance() == "" || mutants.On("journal-above-watermark"):`),
	}},
	{"deletes-on-any-server", "F1", "a permission to delete evidence also holds on a server with a lower watermark", []overlay.Edit{
		overlay.Replace("participant/internal/server/failover.go", `f.db.RequireWatermark(watermark)`, `if !mutants.On("deletes-on-any-server") { f.db.RequireWatermark(watermark) }`),
	}},
	{"record-above-watermark", "F1", "the retention drops the record of a commit that the watermark has not passed", []overlay.Edit{
		overlay.Replace("fsm/loss.go", `awaitsWatermark := p.State != ParticipantRemoved &&`, `awaitsWatermark := p.State != ParticipantRemoved && !mutants.On("record-above-watermark") &&`),
	}},
	{"drop-leaves-no-trace", "F1", "the state does not remember that it has dropped the record of a commit", []overlay.Edit{
		overlay.Replace("fsm/loss.go", `if c.dropped && m.mayLack(`, `if c.dropped && !mutants.On("drop-leaves-no-trace") && m.mayLack(`),
	}},
	{"logged-watermark-stays", "F1", "the logged watermark does not go down to that of a new instance", []overlay.Edit{
		overlay.Replace("fsm/database.go", `d.Watermark = min(d.Watermark, c.GetWatermark())`, `if !mutants.On("logged-watermark-stays") { d.Watermark = min(d.Watermark, c.GetWatermark()) }`),
	}},
	{"old-receipt", "F2", "the receipt of a former primary counts", []overlay.Edit{
		overlay.Replace("fsm/apply_txn.go", `if b.Application && !m.participants[`, `if b.Application && !mutants.On("old-receipt") && !m.participants[`),
		overlay.Replace("node/internal/coordinator/transactions/submit.go", `a.Epoch < p.Database.Epoch {`, `a.Epoch < p.Database.Epoch && !mutants.On("old-receipt") {`),
	}},
	{"old-vote", "F2", "a Decide does not check whether a database has failed over since its vote or receipt", []overlay.Edit{
		overlay.Replace("fsm/database.go", `|| c.GetByOperator() {`, `|| c.GetByOperator() || mutants.On("old-vote") {`),
	}},
	{"agent-stays-behind", "F2", "an agent keeps its connections to a former primary", []overlay.Edit{
		overlay.Replace("participant/internal/server/failover.go", `f.db.Use(p.GetInstance())`, `if f.db.Use(p.GetInstance()); mutants.On("agent-stays-behind") { f.db.Use("") }`),
	}},
	{"commit-before-admission", "F2", "the leader sends Prepares and decisions to an instance that is not admitted", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/participants/database.go", `Pending() error {`, `Pending() error { if mutants.On("commit-before-admission") { return nil };`),
	}},
	{"presumes-for-former-primary", "F2", "an agent that still uses a former primary gets a presumed abort", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/interactive/outcomes.go", `mayPresume := r.Counts(`, `mayPresume := mutants.On("presumes-for-former-primary") || r.Counts(`),
	}},
	{"minority-chooses", "F3", "one agent of three suffices to choose a server", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/survey.go", `return 2*len(seen.agents) > s.voters`, `return 2*len(seen.agents) > s.voters || mutants.On("minority-chooses")`),
	}},
	{"displaces-working-primary", "F3", "a majority of the agents displaces a primary on which another one can still commit", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/choose.go", `case severalWritable:`, `case severalWritable && !(s.hasSuccessor(d) && mutants.On("displaces-working-primary")):`),
	}},
	{"leader-forgets-disagreement", "F3", "a new leader forgets that the agents have disagreed", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/survey.go", `d != nil && d.Disagreement != nil {`, `d != nil && d.Disagreement != nil && (w.witnesses != nil || !mutants.On("leader-forgets-disagreement")) {`),
	}},
	{"silence-ends-disagreement", "F3", "a disagreement ends while the agent with the wrong address is away", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/disagreement.go", `case logged == nil ||`, `case logged == nil || mutants.On("silence-ends-disagreement") ||`),
	}},
	{"turns-to-dump", "F3", "the cluster turns to a logical copy without an operator", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/choose.go", `case others[0].isLogicalCopy(d):`, `case others[0].isLogicalCopy(d) && !mutants.On("turns-to-dump"):`),
	}},
	{"check-skips-finished", "F4", "the check leaves out the commits that have finished", []overlay.Edit{
		overlay.Replace("fsm/loss.go", `r.committed() && strings.Contains(`, `r.committed() && !mutants.On("check-skips-finished") && strings.Contains(`),
	}},
	{"check-skips-unfinished", "F4", "the check leaves out the commits that have not finished", []overlay.Edit{
		overlay.Replace("fsm/loss.go", `for _, t := range s.txns {`, `for _, t := range s.txns { if mutants.On("check-skips-unfinished") { break }`),
	}},
	{"check-skips-payloads", "F4", "the check takes every submitted branch for committed", []overlay.Edit{
		overlay.Replace("participant/internal/server/failover.go", `committed = err == nil && st.Settled == pb.Settled_SETTLED_DONE`, `committed = err == nil && (st.Settled == pb.Settled_SETTLED_DONE || mutants.On("check-skips-payloads"))`),
	}},
	{"check-below-watermark", "F4", "the check asks for evidence that the watermark has allowed to delete", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/check.go", `state.CommitsToCheck(w.name, found.GetWatermark())`, `state.CommitsToCheck(w.name, found.GetWatermark()); if mutants.On("check-below-watermark") { commits, _ = state.CommitsToCheck(w.name, 0) }`),
	}},
	{"admits-loss", "F5", "an instance that lacks commits is admitted without an operator", []overlay.Edit{
		overlay.Replace("fsm/loss.go", `|| unaccepted > 0`, `|| unaccepted > 0 && !mutants.On("admits-loss")`),
	}},
	{"admits-incomplete", "F5", "an instance is admitted without an operator although the cluster cannot tell", []overlay.Edit{
		overlay.Replace("fsm/loss.go", `return d.Incomplete`, `return d.Incomplete && !mutants.On("admits-incomplete")`),
	}},
	{"write-before-admission", "F5", "the row gets its epoch and a new watermark before the check", []overlay.Edit{
		overlay.Before("node/internal/coordinator/dbwatch/check.go", `if err := w.checkAndAdmit(`, `if mutants.On("write-before-admission") { _ = w.raiseWatermark(ctx, found) }`),
		overlay.Replace("node/internal/coordinator/dbwatch/check.go", `d == nil || !d.Admitted() ||`, `d == nil || !d.Admitted() && !mutants.On("write-before-admission") ||`),
	}},
	{"accepts-other-epoch", "F6", "an acceptance also covers the losses of a later epoch", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/lostcommits.go", `hasSeenLosses := req.GetEpoch() == d.Epoch &&`, `hasSeenLosses := mutants.On("accepts-other-epoch") || req.GetEpoch() == d.Epoch &&`),
		overlay.Replace("node/internal/coordinator/dbwatch/check.go", `accept = false`, `accept = accept && mutants.On("accepts-other-epoch")`),
	}},
	{"shows-former-losses", "F6", "until its check, a new instance is shown with the losses of the former one", []overlay.Edit{
		overlay.Replace("fsm/database.go", `m.dropUnacceptedLosses(c.GetParticipant())`, `if !mutants.On("shows-former-losses") { m.dropUnacceptedLosses(c.GetParticipant()) }`),
	}},
	{"setting-covers-cannot-tell", "F6", "accept-lost-commits also admits an instance about which the cluster cannot tell", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/check.go", `found.acceptsLoss && !incomplete`, `found.acceptsLoss && (!incomplete || mutants.On("setting-covers-cannot-tell"))`),
	}},
	{"accepted-loss-blocks", "F6", "a loss that was accepted blocks every later instance", []overlay.Edit{
		overlay.Replace("fsm/loss.go", `if c.lostIn > s.Database(participant).AdmittedEpoch {`, `if c.lostIn > s.Database(participant).AdmittedEpoch || mutants.On("accepted-loss-blocks") {`),
	}},
	{"found-loss-unlisted", "F6", "an accepted loss leaves the list when another instance has the commit", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/check.go", `if c.Accepted {`, `if c.Accepted && !mutants.On("found-loss-unlisted") {`),
	}},
	{"presumes-after-incomplete", "F6", "branches of earlier epochs get a presumed abort after an incomplete check", []overlay.Edit{
		overlay.Replace("fsm/database.go", `if d.Incomplete {`, `if d.Incomplete && !mutants.On("presumes-after-incomplete") {`),
	}},
	{"presumes-payload-after-incomplete", "F6", "so do the submitted branches of earlier attempts", []overlay.Edit{
		overlay.Replace("fsm/database.go", `d.UncheckedAttempt.Less(a)`, `(d.UncheckedAttempt.Less(a) || mutants.On("presumes-payload-after-incomplete"))`),
	}},
	{"restored-admits-any", "F7", "a restored cluster admits an instance that its row does not name", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/check.go", `c.WasAdmitted = found.GetAdmitted() &&`, `c.WasAdmitted = (found.GetAdmitted() || mutants.On("restored-admits-any")) &&`),
	}},
	{"restored-check-complete", "F7", "a restored cluster believes that it knows all earlier commits", []overlay.Edit{
		overlay.Replace("fsm/database.go", `Start: start, Forgotten: start})`, `Start: start, Forgotten: start}); if mutants.On("restored-check-complete") { m.Database(p.Name).Forgotten = d.Forgotten }`),
	}},
	{"pause-holds-nothing", "S2", "decisions to commit are proposed during a pause", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/pause/hold.go", `p.covers(t) && p.since != 0 {`, `p.covers(t) && p.since != 0 && !mutants.On("pause-holds-nothing") {`),
	}},
	{"pause-does-not-drain", "S3", "a pause does not wait for the commits that were decided while it caught up", []overlay.Edit{
		overlay.Before("node/internal/coordinator/pause/hold.go", `return s.awaitCommits(ctx, p, limit)`, `if mutants.On("pause-does-not-drain") { return nil }`),
	}},
	{"resume-without-quorum", "S4", "a deposed leader confirms its pause", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/pause/pause.go", `if s.State.Verify(ctx) == nil {`, `if mutants.On("resume-without-quorum") || s.State.Verify(ctx) == nil {`),
	}},
	{"stamped-server-checked", "S7", "the leader starts an epoch for a server with a stamp", []overlay.Edit{
		overlay.Replace("node/internal/coordinator/dbwatch/watch.go", `if found.mayBeAtPoint(r.Database) {`, `if found.mayBeAtPoint(r.Database) && !mutants.On("stamped-server-checked") {`),
	}},
	{"inquires-at-point", "S7", "an agent without a fence commits branches on a server with a stamp", []overlay.Edit{
		overlay.Replace("participant/internal/server/stamp.go", `if f.db == nil ||`, `if mutants.On("inquires-at-point") || f.db == nil ||`),
	}},
}
