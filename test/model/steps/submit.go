package steps

import (
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// failure is an error response to a client. The empty failure means success.
type failure string

const (
	errNotLeader  failure = "not leader"
	errLost       failure = "outcome unknown" // (P10)
	errNotReady   failure = "not ready"
	errOverloaded failure = "overloaded"
	// The client does not retry these.
	errExpired failure = "expired"
	errReused  failure = "id reused"
	errRefused failure = "refused"
)

// request is one call of a client: Submit, or Abort.
type request struct {
	client    *client
	job       int // of the client
	abort     bool
	completed bool // wait for every branch
	submit    *pb.SubmitRequest
	content   fsm.Digest
	digests   []fsm.Digest
	forwarded bool
	open      bool           // the client waits for the answer
	onResult  func(*fsm.Txn) // set by Replay
}

// serve handles a request or forwards it, at most once, to the presumed leader.
func (n *node) serve(r *request) {
	switch {
	case n.leadership != nil && n.leadership.ready && r.abort:
		n.leadership.abort(r)
	case n.leadership != nil && n.leadership.ready:
		n.leadership.submit(r)
	case n.hint == nil || n.hint == n || r.forwarded || !n.hint.up || !n.connected(n.hint.addr):
		n.reply(r, nil, errNotLeader)
	default:
		hop, to := *r, n.hint
		hop.forwarded = true
		n.sim.after(n.sim.delay(), "client call", to.name, r.submit.GetId(), func() {
			if to.up && r.open {
				to.serve(&hop)
			}
		})
	}
}

// submit begins the transaction, or attaches to the one of that id. The id is
// looked up before any limit (P10).
func (l *leadership) submit(r *request) {
	tx, finished := l.transactions[r.submit.GetId()], l.machine().TxnOrOutcome(r.submit.GetId())
	closed := func(b *pb.Branch) bool {
		p := l.machine().Participant(b.GetParticipant())
		return p == nil || !p.Open()
	}
	switch {
	case tx != nil && tx.digest != r.content:
		l.node.reply(r, nil, errReused)
	case tx != nil:
		tx.attach(r)
	case finished != nil && !finished.HasContent(r.content):
		l.replyVerified(r, nil, errReused)
	case finished != nil:
		l.replyVerified(r, finished, "")
	case l.expired(r) && !l.sim.hasBug(SinceIgnored):
		l.node.reply(r, nil, errExpired)
	case slices.ContainsFunc(r.submit.GetBranches(), closed):
		l.node.reply(r, nil, errRefused)
	case len(l.transactions) >= inFlightLimit:
		l.node.reply(r, nil, errOverloaded)
	default:
		l.begin(r)
	}
}

// expired reports whether the cluster may have forgotten an earlier use of the request's id.
func (l *leadership) expired(r *request) bool {
	return r.submit.Since != nil && r.submit.GetSince() < l.machine().ForgottenFinish()
}

// begin proposes the Begin and immediately starts the driver on the pending record (P2).
func (l *leadership) begin(r *request) {
	attempt := l.attempts.Allocate()
	tx := l.newTransaction(r.submit.GetId(), r.content)
	tx.waiters = append(tx.waiters, waiter{r: r})
	c := twophase.BeginCommand(r.submit, attempt, r.content, r.digests)
	if l.sim.hasBug(SinceIgnored) {
		c.HasSince = false
	}
	if l.sim.manual && !slices.Contains(l.sim.made, attempt) {
		l.sim.made = append(l.sim.made, attempt)
	}
	l.sim.tracef("attempt %s", attempt)
	l.propose(&fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: c}}, func(r fsm.Result, result proposalResult) { tx.begun(attempt, r, result) })
	tx.run(twophase.Provisional(r.submit, attempt, r.content, r.digests))
}

// replyVerified responds after verifying the leadership, because what a deposed leader knows may be about an
// earlier use of the id.
func (l *leadership) replyVerified(r *request, rec *fsm.Txn, err failure) {
	if l.sim.hasBug(StaleAnswer) {
		l.node.reply(r, rec, err)
		return
	}
	l.verify(func(ok bool) {
		if !ok {
			rec, err = nil, errNotLeader
		}
		l.node.reply(r, rec, err)
	})
}

// abort aborts an undecided transaction, or logs a Refuse for an unknown id (P10).
func (l *leadership) abort(r *request) {
	id := r.submit.GetId()
	if tx := l.transactions[id]; tx != nil {
		tx.post(func() []twophase.Effect {
			return tx.driver.OnAbort(l.now(), &fsm.Reason{Code: fsm.ReasonRequested, Message: "a client asked for it"})
		})
		tx.attach(r)
		return
	}
	if l.expired(r) && l.machine().TxnOrOutcome(id) == nil {
		l.node.reply(r, nil, errExpired)
		return
	}
	c := &fsmpb.Refuse{Id: id, Since: r.submit.GetSince(), HasSince: r.submit.Since != nil}
	l.propose(&fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: c}}, func(res fsm.Result, result proposalResult) {
		switch {
		case result == notApplied:
			l.node.reply(r, nil, errNotLeader)
		case result == unknown:
			l.node.reply(r, nil, errLost)
		case res.Txn != nil && res.Txn.State.Decided():
			l.node.reply(r, res.Txn, "")
		case res.Rejection != nil && res.Rejection.Kind == fsm.KindExpired:
			l.node.reply(r, nil, errExpired)
		default: // it began meanwhile
			l.node.reply(r, nil, errNotReady)
		}
	})
}

// rejected converts a rejection by the state machine to a failure.
func rejected(r *fsm.Rejection) failure {
	switch r.Kind {
	case fsm.KindExpired:
		return errExpired
	case fsm.KindParticipantUnknown, fsm.KindParticipantClosed:
		return errRefused
	}
	return errNotReady
}

// reply sends a response to the client.
func (n *node) reply(r *request, rec *fsm.Txn, err failure) {
	sim := n.sim
	if rec == nil && err == "" {
		sim.fail("an answer is an outcome or an error", "%s to %s", n.name, r.submit.GetId())
		return
	}
	if err == "" {
		sim.oracle.onReply(n, r, rec)
	}
	if sim.chance(sim.odds.lose) {
		sim.counts["messages lost"]++
		return
	}
	sim.after(sim.delay(), "client reply", r.client.name, r.submit.GetId(), func() { r.client.onResponse(r, rec, err) })
}
