package fsm

import (
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// A run is one execution of an interactive transaction's function. A retry has the same transaction id and a new run.
//
// Applications prepare their branches before the cluster hears of the run. Suppose that a caller stalls, and an agent
// finds its prepared branch. The agent cannot simply roll the branch back, because the caller's request to commit may
// still arrive. The leader therefore first logs a refusal of the run. Whichever of the refusal and the Begin comes first
// in the log takes effect, and the other does not (rule A3 in docs/design/interactive-protocol.md).

// Refusal says whether the log prevents a run from beginning, and whether the run may have committed earlier.
type Refusal uint8

// The kinds of refusal, from the weakest to the strongest.
const (
	// NotRefused means that the cluster remembers no refusal of the run.
	NotRefused Refusal = iota
	// RefusedPresumed means that the run can no longer begin. It may have committed earlier, if its record has since
	// expired or was lost in a restore (A7).
	RefusedPresumed
	// RefusedCertain means that the run can no longer begin, and has never committed.
	RefusedCertain
)

// A refusal is stored like the outcome of an aborted transaction, so it expires in the same way (A6). refusals is the
// pseudo-submitter of those outcomes. Together they get one submitter's share of the retention, and no list of
// transactions shows them.
const refusals = "refusals"

// key returns the id under which a refusal is stored. It cannot collide with a transaction id, which contains no colon.
func (r Refusal) key(id, run string) string { return id + ":" + run + ":" + string('0'+rune(r)) }

// Run returns the full record of a run that has begun. If there is no such record, it returns nil and the run's refusal.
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

// refusal returns the strongest stored refusal of a run.
func (m *Machine) refusal(id, run string) Refusal {
	for r := RefusedCertain; r > NotRefused; r-- {
		if m.TxnOrOutcome(r.key(id, run)) != nil {
			return r
		}
	}
	return NotRefused
}

// applyRefuseRuns refuses each listed run, unless it has begun or already has an equally strong refusal.
func (m *Machine) applyRefuseRuns(index uint64, c *fsmpb.RefuseRuns) Result {
	for _, r := range c.GetRuns() {
		id := r.GetId()
		run := r.GetRun()

		// The absence of a record proves that the run never committed only if the cluster would still know of a commit.
		// A record that has shrunk to its outcome no longer names its run, so it could be this run's record.
		withinRetention := r.GetHasSince() && !m.Expired(r.GetSince())
		sameID := m.TxnOrOutcome(id)
		mayBeThisRun := sameID != nil && sameID.OutcomeOnly
		refusal := RefusedPresumed
		if withinRetention && !mayBeThisRun {
			refusal = RefusedCertain
		}

		if record, earlier := m.Run(id, run); record == nil && earlier < refusal {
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

// LatestRuns returns the runs that have most recently begun or been refused, oldest first.
//
// The replicated state stores only a hash of each refused run, so the names are kept in this separate list. Snapshots
// omit the list, which therefore differs between replicas. The result of a command must never depend on it.
func (m *Machine) LatestRuns() []RunName { return slices.Clone(m.latestRuns) }

func (m *Machine) noteRun(id, run string) {
	if len(m.latestRuns) == keptRuns {
		m.latestRuns = m.latestRuns[1:]
	}
	m.latestRuns = append(m.latestRuns, RunName{id, run})
}

// checkRun rejects a Begin if it lists an application branch of another run, or if its run was refused. A run must also
// carry a since value, so that a late Begin is still rejected after its refusal has expired (A6).
func (m *Machine) checkRun(c *fsmpb.Begin) *Result {
	id := c.GetId()
	run := c.GetRun()
	for i, b := range c.GetBranches() {
		if b.GetApplication() && (run == "" || !strings.HasPrefix(string(b.GetPayload()), id+":"+run+":")) {
			return new(malformed(fmt.Sprintf("branches[%d]: a branch of this id and run", i)))
		}
	}

	switch {
	case run == "": // the transaction is not interactive
	case !c.GetHasSince():
		return new(malformed("since: required with a run"))
	case m.refusal(id, run) != NotRefused:
		return new(rejection(KindRunRefused, run))
	}
	return nil
}

// OnlyApplications reports whether all branches of c are application branches. Such branches are already prepared,
// so no vote is outstanding, and the Begin also decides COMMIT (A2).
func OnlyApplications(c *fsmpb.Begin) bool {
	return len(c.GetBranches()) > 0 && !slices.ContainsFunc(c.GetBranches(), func(b *fsmpb.BeginBranch) bool { return !b.GetApplication() })
}

// Lists reports whether t includes the application branch with the given name at a participant.
func (t *Txn) Lists(participant, name string) bool {
	digest := DigestOf([]byte(name))
	return slices.ContainsFunc(t.Branches, func(b Branch) bool { return b.Application && b.Participant == participant && b.Digest == digest })
}

// Name returns the name of an application branch. It returns "" for other branches, and after the transaction has
// finished, unless the branch needs an operator.
func (b *Branch) Name() string {
	if !b.Application {
		return ""
	}
	return string(b.Content)
}
