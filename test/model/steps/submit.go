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
	case n.hint == nil || n.hint == n || r.forwarded || !n.hint.up || !n.sim.network.connected(n.addr(), n.hint.addr()):
		n.reply(r, nil, errNotLeader)
	default:
		hop, to := *r, n.hint
		hop.forwarded = true
		n.sim.after(n.sim.network.delay(), "client call", to.name, r.submit.GetId(), func() {
			if !to.up || !r.open {
				return
			}
			to.serve(&hop)
		})
	}
}

// submit begins the transaction, or attaches to the one of that id. The id is
// looked up before any limit (P10).
func (l *leadership) submit(r *request) {
	id, m := r.submit.GetId(), l.machine()
	if tx := l.transactions[id]; tx != nil {
		if tx.digest != r.content {
			l.node.reply(r, nil, errReused)
			return
		}
		l.await(tx, waiter{r: r, attached: true})
		return
	}
	if rec := m.TxnOrOutcome(id); rec != nil {
		l.replyFinished(r, rec)
		return
	}
	switch {
	case r.submit.Since != nil && r.submit.GetSince() < m.ForgottenFinish() && !l.sim.hasBug(SinceIgnored):
		l.node.reply(r, nil, errExpired)
		return
	case !l.admits(r.submit.GetBranches()):
		l.node.reply(r, nil, errRefused)
		return
	case len(l.transactions) >= inFlightLimit:
		l.node.reply(r, nil, errOverloaded)
		return
	}
	attempt := l.attempts.Allocate()
	tx := l.newTransaction(id, r.content)
	tx.waiters = append(tx.waiters, waiter{r: r})
	c := twophase.BeginCommand(r.submit, attempt, r.content, r.digests)
	if l.sim.hasBug(SinceIgnored) {
		c.HasSince = false
	}
	if l.sim.manual && !slices.Contains(l.sim.made, attempt) {
		l.sim.made = append(l.sim.made, attempt)
	}
	l.sim.tracef("attempt %s", attempt)
	tx.begin(attempt, c, twophase.Pending(r.submit, attempt, r.content, r.digests))
}

func (l *leadership) admits(branches []*pb.Branch) bool {
	for _, b := range branches {
		if p := l.machine().Participant(b.GetParticipant()); p == nil || !p.Open() {
			return false
		}
	}
	return true
}

// replyFinished responds from the state machine after verifying the leadership.
func (l *leadership) replyFinished(r *request, rec *fsm.Txn) {
	respond := func(ok bool) {
		switch {
		case !ok:
			l.node.reply(r, nil, errNotLeader)
		case !rec.HasContent(r.content):
			l.node.reply(r, nil, errReused)
		default:
			l.node.reply(r, rec, "")
		}
	}
	if l.sim.hasBug(StaleAnswer) {
		respond(true)
		return
	}
	l.verify(respond)
}

func (l *leadership) await(tx *transaction, x waiter) {
	tx.waiters = append(tx.waiters, x)
	if tx.decided {
		tx.notifyWaiters()
	}
}

// replyToWaiter responds to a waiting call. An attached call needs verified leadership, because a deposed
// leader's transaction may be an earlier use of the id.
func (l *leadership) replyToWaiter(tx *transaction, x waiter) {
	err, rec := tx.err, tx.rec
	if err == errLost && l.sim.hasBug(LostIsAbort) && !x.r.abort {
		rec, err = bugAborted(tx), ""
	}
	if err != "" || !x.attached || l.sim.hasBug(StaleAnswer) {
		l.node.reply(x.r, rec, err)
		return
	}
	l.verify(func(ok bool) {
		if !ok {
			l.node.reply(x.r, nil, errNotLeader)
			return
		}
		l.node.reply(x.r, rec, "")
	})
}

// abort aborts an undecided transaction, or logs a Refuse for an unknown id (P10).
func (l *leadership) abort(r *request) {
	id, m := r.submit.GetId(), l.machine()
	if tx := l.transactions[id]; tx != nil {
		tx.post(func() []twophase.Effect {
			return tx.driver.OnAbort(l.now(), &fsm.Reason{Code: fsm.ReasonRequested, Message: "a client asked for it"})
		})
		l.await(tx, waiter{r: r, attached: true})
		return
	}
	if r.submit.Since != nil && r.submit.GetSince() < m.ForgottenFinish() && m.TxnOrOutcome(id) == nil {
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
	var index uint64
	if n.machine != nil {
		index = n.machine.Index()
	}
	sim.after(sim.network.delay(), "client reply", r.client.name, r.submit.GetId(), func() { r.client.onResponse(r, rec, err, index) })
}
