package fsm

import (
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// Refusal says whether a run of an interactive transaction can still begin (A3 of docs/design/interactive-protocol.md).
type Refusal uint8

// The kinds of refusals.
const (
	NotRefused Refusal = iota
	// RefusedPresumed: the run can never begin, but it may have committed and been forgotten or lost (A7).
	RefusedPresumed
	// RefusedCertain: the run can never begin, and has not committed in any history.
	RefusedCertain
)

// refusals is the submitter whose outcomes are the refusals of all runs. So they are retained and forgotten like
// other outcomes (A6), take one share of the retention together, and appear in no list of transactions.
const refusals = "refusals"

// key returns the id of the outcome that stands for a refusal. No transaction's id has a colon.
func (r Refusal) key(id, run string) string { return id + ":" + run + ":" + string('0'+rune(r)) }

// Run returns the full record of a run or, if there is none, its refusal.
func (m *Machine) Run(id, run string) (*Txn, Refusal) {
	if t := m.Txn(id); t != nil && t.Run == run && !t.Refused {
		return t, NotRefused
	}
	return nil, m.refusal(id, run)
}

// RunUnfinished reports whether a run has a record that is not finished.
func (m *Machine) RunUnfinished(id, run string) bool {
	t := m.txns[id]
	return t != nil && t.Run == run && !t.State.Finished()
}

func (m *Machine) refusal(id, run string) Refusal {
	for r := RefusedCertain; r > NotRefused; r-- {
		if m.TxnOrOutcome(r.key(id, run)) != nil {
			return r
		}
	}
	return NotRefused
}

// applyRefuseRuns refuses each run that has no record. It never weakens a refusal.
func (m *Machine) applyRefuseRuns(index uint64, c *fsmpb.RefuseRuns) Result {
	for _, r := range c.GetRuns() {
		id, run, refusal := r.GetId(), r.GetRun(), RefusedPresumed
		// An outcome does not know its run, so it may be this one's.
		if t := m.TxnOrOutcome(id); r.GetHasSince() && !m.Expired(r.GetSince()) && (t == nil || !t.OutcomeOnly) {
			refusal = RefusedCertain
		}
		if t, old := m.Run(id, run); t == nil && old < refusal {
			m.addOutcome(refusals, newOutcome(&Txn{ID: refusal.key(id, run), State: Aborted, Refused: true, FinishIndex: index}))
			m.noteRun(id, run)
		}
	}
	return Result{}
}

// RunName identifies a run.
type RunName struct{ ID, Run string }

// keptRuns is the maximum length of LatestRuns.
const keptRuns = 8192

// LatestRuns returns the runs that have most recently begun or been refused, oldest first. The state has only a hash of
// a refused run. These names are no part of it: a snapshot lacks them, so replicas differ, and no command may read them.
func (m *Machine) LatestRuns() []RunName { return slices.Clone(m.latestRuns) }

func (m *Machine) noteRun(id, run string) {
	if len(m.latestRuns) == keptRuns {
		m.latestRuns = m.latestRuns[1:]
	}
	m.latestRuns = append(m.latestRuns, RunName{id, run})
}

// checkRun returns a rejection unless the run of a Begin, if it has one, may begin (A6).
func (m *Machine) checkRun(c *fsmpb.Begin) Result {
	id, run := c.GetId(), c.GetRun()
	for i, b := range c.GetBranches() {
		if b.GetApplication() && (run == "" || !strings.HasPrefix(string(b.GetPayload()), id+":"+run+":")) {
			return malformed(fmt.Sprintf("branches[%d]: a branch of this id and run", i))
		}
	}
	switch {
	case run == "":
	case !c.GetHasSince():
		return malformed("since: required with a run")
	case m.refusal(id, run) != NotRefused:
		return rejection(KindRunRefused, run)
	}
	return Result{}
}

// OnlyApplications reports whether all branches of c are application branches. Every vote is then in, so the Begin
// also decides COMMIT (A2).
func OnlyApplications(c *fsmpb.Begin) bool {
	return len(c.GetBranches()) > 0 && !slices.ContainsFunc(c.GetBranches(), func(b *fsmpb.BeginBranch) bool { return !b.GetApplication() })
}

// Lists reports whether t has the application branch with the given name at a participant.
func (t *Txn) Lists(participant, name string) bool {
	digest := DigestOf([]byte(name))
	return slices.ContainsFunc(t.Branches, func(b Branch) bool { return b.Application && b.Participant == participant && b.Digest == digest })
}

// Name returns the name of an application branch. Finish drops it, unless the branch needs an operator.
func (b *Branch) Name() string {
	if !b.Application {
		return ""
	}
	return string(b.Content)
}
