package fsm

import (
	"fmt"
	"strings"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// state is identical on all replicas at the same index. A snapshot is a copy of it.
type state struct {
	version    uint32 // see MaxVersion
	clusterID  string
	generation uint32
	index      uint64 // of the last entry applied
	term       uint64 // of the last Establish
	leaderID   string // of the last Establish
	// forgottenFinish is the highest Finish index of any transaction whose outcome was dropped (P8, P10).
	forgottenFinish uint64
	idsLost         bool // see IDsLost
	nodes           map[string]NodeAddress
	participants    map[string]*Participant
	txns            map[string]*Txn // not finished, or waiting for an operator
	finished        finishedTxns    // all others
	kept            keptCommits
	lossMarks       map[idHash]lossMark
	attempts        attemptSet
	policy          *Policy
	audit           []*AuditRecord // oldest first
}

// Machine is the replicated state machine. Create one with New or Restore. It is not safe for concurrent use.
type Machine struct {
	state
	byID outcomeIndex // finds finished transactions
	// unsettled counts, per participant, the branches with a pending vote or acknowledgement.
	unsettled map[string]int
	// Counts of the transactions in txns.
	unfinished, preparing, needOperator int
	entryMS                             int64 // Unix time of the entry being applied, or 0

	latestRuns  []RunName         // see LatestRuns
	lastCommits map[string]uint64 // see LastCommit
}

// Result is the result of one command. Txn and Participant are the affected records after the command. They may
// also be set if the command was rejected.
type Result struct {
	Index       uint64
	Term        uint64
	Txn         *Txn
	Participant *Participant
	Rejection   *Rejection
}

// New returns an empty Machine.
func New() *Machine {
	return &Machine{
		state: state{version: 1, nodes: map[string]NodeAddress{}, participants: map[string]*Participant{}, txns: map[string]*Txn{}, kept: keptCommits{}, lossMarks: map[idHash]lossMark{}, policy: &Policy{}},
		byID:  outcomeIndex{byPrefix: map[uint32]uint32{}, byHash: map[idHash]uint32{}}, unsettled: map[string]int{}, lastCommits: map[string]uint64{},
	}
}

// Apply applies the log entry with the given index and term and returns one Result per command. An error means
// that the entry cannot be decoded. The caller must then exit, because skipping it would make replicas diverge.
func (m *Machine) Apply(index, term uint64, entry []byte) ([]Result, error) {
	batch, err := decodeBatch(entry)
	if err != nil {
		return nil, err
	}
	m.entryMS = max(0, batch.GetUnixMs())
	results := make([]Result, len(batch.GetCommands()))
	for i, c := range batch.GetCommands() {
		r, err := m.applyCommand(index, term, batch.GetTerm(), c)
		if err != nil {
			return nil, fmt.Errorf("command %d: %w", i, err)
		}
		r.Index = index
		r.Term = term
		results[i] = r
	}
	m.index = index
	return results, nil
}

func (m *Machine) applyCommand(index, term, proposed uint64, c *fsmpb.Command) (Result, error) {
	if e := c.GetEstablish(); e != nil && (proposed == 0 || proposed == term) {
		return m.applyEstablish(index, term, e), nil
	}
	if proposed != term {
		// A goroutine of an earlier leadership can wake up late, and propose when its node leads again. Many commands
		// name no attempt, so no other guard would reject them.
		return rejection(KindWrongTerm, fmt.Sprintf("proposed in term %d, logged in term %d", proposed, term)), nil
	}
	switch k := c.GetKind().(type) {
	case *fsmpb.Command_RaiseVersion:
		return Result{}, m.applyRaiseVersion(k.RaiseVersion)
	case *fsmpb.Command_Begin:
		return m.applyBegin(index, term, k.Begin), nil
	case *fsmpb.Command_Restart:
		return m.applyRestart(term, k.Restart), nil
	case *fsmpb.Command_Decide:
		return m.applyDecide(index, k.Decide), nil
	case *fsmpb.Command_Finish:
		return m.applyFinish(index, k.Finish), nil
	case *fsmpb.Command_Forget:
		m.applyForget(k.Forget)
		return Result{}, nil
	case *fsmpb.Command_Refuse:
		return m.applyRefuse(index, k.Refuse), nil
	case *fsmpb.Command_RefuseRuns:
		return m.applyRefuseRuns(index, k.RefuseRuns), nil
	case *fsmpb.Command_RecordSplits:
		return m.applyRecordSplits(k.RecordSplits), nil
	case *fsmpb.Command_AcknowledgeSplits:
		return m.applyAcknowledgeSplits(index, k.AcknowledgeSplits), nil
	case *fsmpb.Command_StartEpoch:
		return m.applyStartEpoch(k.StartEpoch), nil
	case *fsmpb.Command_RecordDisagreement:
		return m.applyRecordDisagreement(k.RecordDisagreement), nil
	case *fsmpb.Command_RecordCheck:
		return m.applyRecordCheck(k.RecordCheck), nil
	case *fsmpb.Command_Admit:
		return m.applyAdmit(k.Admit), nil
	case *fsmpb.Command_RaiseWatermark:
		return m.applyRaiseWatermark(k.RaiseWatermark), nil
	case *fsmpb.Command_AcknowledgeLosses:
		return m.applyAcknowledgeLosses(k.AcknowledgeLosses), nil
	case *fsmpb.Command_Resolve:
		return m.applyResolve(k.Resolve), nil
	case *fsmpb.Command_SetPolicy:
		return m.applySetPolicy(index, k.SetPolicy), nil
	case *fsmpb.Command_Audit:
		m.AddAudit(m.entryMS, k.Audit)
		return Result{}, nil
	case *fsmpb.Command_RegisterParticipant:
		return m.applyRegister(index, k.RegisterParticipant), nil
	case *fsmpb.Command_RemoveParticipant:
		return m.applyRemove(k.RemoveParticipant), nil
	case *fsmpb.Command_Claim:
		return m.applyClaim(index, term, k.Claim), nil
	case *fsmpb.Command_AcknowledgeClaim:
		return m.applyAcknowledgeClaim(index, k.AcknowledgeClaim), nil
	case *fsmpb.Command_AnnounceNode:
		return m.applyAnnounce(k.AnnounceNode.GetNode()), nil
	}
	return Result{}, fmt.Errorf("unknown kind of command: run the newer program")
}

// store replaces the record old, which is in txns or nil for a new id, with t.
func (m *Machine) store(old, t *Txn) Result {
	if old != nil {
		invariant(!old.State.Decided() || old.State.Commit() == t.State.Commit(), "I1: a decision changed: ", t.ID)
		m.count(old, -1)
	}
	for i := range t.Branches {
		switch b := &t.Branches[i]; {
		case old == nil && b.Settled == Unsettled:
			m.unsettled[b.Participant]++
		case old != nil && old.Branches[i].Settled == Unsettled && b.Settled != Unsettled:
			m.countSettled(b.Participant)
		}
	}
	if t.State.Finished() && !t.NeedsOperator() {
		delete(m.txns, t.ID)
		m.addFinished(t)
	} else {
		m.txns[t.ID] = t
		m.count(t, 1)
	}
	return Result{Txn: t}
}

// count adds n to each counter that applies to t.
func (m *Machine) count(t *Txn, n int) {
	if !t.State.Finished() {
		m.unfinished += n
	}
	if t.State == Preparing {
		m.preparing += n
	}
	if t.NeedsOperator() {
		m.needOperator += n
	}
}

// stateOf returns the state of t, or Unknown if t is nil.
func stateOf(t *Txn) State {
	if t == nil {
		return Unknown
	}
	return t.State
}

func (m *Machine) reject(id string, kind RejectionKind, detail string) Result {
	t := m.TxnOrOutcome(id)
	return Result{Txn: t, Rejection: &Rejection{Kind: kind, State: stateOf(t), Detail: detail}}
}

// rejection is like reject for a command without a transaction.
func rejection(kind RejectionKind, detail string) Result {
	return Result{Rejection: &Rejection{Kind: kind, Detail: detail}}
}

func malformed(detail string) Result { return rejection(KindMalformed, detail) }

// invariant panics unless ok, so that a replica never acts on a broken state.
func invariant(ok bool, what ...string) {
	if !ok {
		panic("fsm: invariant broken: " + strings.Join(what, ""))
	}
}
