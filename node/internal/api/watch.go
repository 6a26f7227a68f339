package api

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// maxWatchers limits the watches per node, because each one polls the state.
	maxWatchers = 64
	// watchPause is the poll interval, and thus the maximum delay of an event.
	watchPause = 50 * time.Millisecond
	// bookmarkEvery is the interval between bookmarks on an idle watch.
	bookmarkEvery = time.Second
	// watchPage is the maximum number of changes per poll, and catchUpPause the poll interval of a lagging watch.
	// Pages are large because a poll locks the state and costs about the same for any size.
	watchPage    = 10_000
	catchUpPause = 5 * time.Millisecond
	// maxLeaderless is how long a node keeps serving watches without a leader.
	maxLeaderless = 2 * time.Second
	// catchUpWithin is how long a watch waits for this node to reach its token.
	catchUpWithin = 5 * time.Second
)

// watcher serves one Watch. It stores only a position, so a slow client needs no buffer and a client can resume
// at any node.
type watcher struct {
	s          *Server
	req        *pb.WatchRequest
	out        grpc.ServerStreamingServer[pb.WatchEvent]
	at         fsm.Position
	lastSent   time.Time
	generation uint32 // of the state that was read last
}

// Watch streams the state changes of transactions as this node applies them.
func (s *Server) Watch(req *pb.WatchRequest, out grpc.ServerStreamingServer[pb.WatchEvent]) error {
	if err := cmp.Or(s.checkCluster(out.Context()), checkOptional(fsm.CheckID, "id", req.GetId()), checkFilter(req)); err != nil {
		return err
	}
	if req.GetResume() != "" && req.GetExisting() {
		return rpc.FieldErrorf("existing", "either existing or resume", "both")
	}
	caller := access.CallerOf(out.Context()).String()
	if err := s.watchers.Take(caller, 1); err != nil {
		return rpc.QuotaError(err)
	}
	defer s.watchers.Add(caller, -1)
	w := &watcher{s: s, req: req, out: out}
	if err := w.start(out.Context()); err != nil {
		return err
	}
	return w.follow(out.Context())
}

// start sets the initial position and, if requested, sends the existing transactions.
func (w *watcher) start(ctx context.Context) error {
	if w.req.GetResume() != "" {
		return w.resume(ctx)
	}
	var existing []*fsm.Txn
	w.s.Replica.View(func(m *fsm.Machine) {
		w.at = fsm.Position{Index: m.Index()}
		w.generation = m.Generation()
		switch t := m.TxnOrOutcome(w.req.GetId()); {
		case !w.req.GetExisting():
		case w.req.GetId() == "":
			existing = m.Unfinished()
		case t != nil:
			existing = []*fsm.Txn{t}
		}
	})
	for _, t := range existing {
		if err := w.report(pb.WatchEvent_EXISTING, t, t.State); err != nil {
			return err
		}
	}
	return nil
}

// resume waits until this node has reached the client's token, and sends the first page of changes after it.
func (w *watcher) resume(ctx context.Context) (err error) {
	if w.at, err = fsm.ParsePosition(w.req.GetResume()); err != nil {
		return err
	}
	wait, cancel := context.WithTimeout(ctx, catchUpWithin)
	defer cancel()
	if w.s.Replica.WaitApplied(wait, w.at.Index) != nil { // if the client has given up, this node is not at fault
		return cmp.Or[error](ctx.Err(), rpc.Errorf(rpc.ReasonNotReady, "node %s has not applied entry %d of the token within %s: try another node",
			w.s.Cluster.NodeID, w.at.Index, catchUpWithin))
	}
	_, err = w.poll()
	return err
}

// follow sends changes until the client disconnects or should resume at another node.
func (w *watcher) follow(ctx context.Context) error {
	if err := w.bookmark(); err != nil {
		return err
	}
	for ctx.Err() == nil {
		more, err := w.poll()
		if err == nil && time.Since(w.lastSent) >= bookmarkEvery {
			err = w.bookmark()
		}
		switch {
		case err != nil:
			return err
		case w.s.stopping.Load():
			return rpc.Errorf(rpc.ReasonShuttingDown, "node %s is shutting down: resume at another node", w.s.Cluster.NodeID)
		case w.s.leader.unknownFor() > maxLeaderless:
			return rpc.Errorf(rpc.ReasonNoLeader, "node %s knows no leader, so it may be partitioned: resume at another node", w.s.Cluster.NodeID)
		case more:
			retry.Sleep(ctx, catchUpPause) // let pending log entries be applied
		default:
			retry.Sleep(ctx, watchPause)
		}
	}
	return ctx.Err()
}

// poll sends one page of changes.
func (w *watcher) poll() (more bool, err error) {
	var changes []fsm.Change
	var applied uint64
	w.s.Replica.View(func(m *fsm.Machine) {
		if applied = m.Index(); applied != w.at.Index || w.at.ID != "" {
			w.generation = m.Generation()
			changes, more, err = m.Changes(w.at, watchPage)
		}
	})
	if errors.Is(err, fsm.ErrChangesForgotten) {
		return false, rpc.Errorf(rpc.ReasonExpired, "some changes since token %q have been forgotten: list the transactions, then start a new watch", w.at)
	}
	if err != nil {
		return false, err
	}
	for _, c := range changes {
		w.at = c.Position
		if err := w.report(pb.WatchEvent_CHANGED, c.Txn, c.Position.State); err != nil {
			return false, err
		}
	}
	if !more {
		w.at = fsm.Position{Index: applied}
	}
	return more, nil
}

func (w *watcher) bookmark() error {
	if w.at.ID != "" && !access.CallerOf(w.out.Context()).SeesID(w.at.ID) {
		return nil // between two pages, the token would reveal the id
	}
	return w.send(&pb.WatchEvent{Kind: pb.WatchEvent_BOOKMARK})
}

func (w *watcher) send(event *pb.WatchEvent) error {
	if event.GetKind() != pb.WatchEvent_EXISTING { // if the stream breaks among those, the client starts over
		event.Token = w.at.String()
	}
	w.lastSent = time.Now()
	return w.out.Send(event)
}

// report sends t as it was when it entered state, without results, if the client wants it and may see it.
func (w *watcher) report(kind pb.WatchEvent_Kind, t *fsm.Txn, state fsm.State) error {
	if w.req.GetId() != "" && w.req.GetId() != t.ID || !matches(w.req, t, state) || !access.CallerOf(w.out.Context()).SeesID(t.ID) {
		return nil
	}
	r := w.s.response(asOf(t, state), fsm.Since(w.generation, w.at.Index))
	r.Results = pb.Results_RESULTS_UNSPECIFIED
	for _, b := range r.GetBranches() {
		b.Result = nil
		b.ResultUnavailable = false
	}
	return w.send(&pb.WatchEvent{Kind: kind, Transaction: r})
}

// asOf reconstructs the record as it was when it entered state.
func asOf(t *fsm.Txn, state fsm.State) *fsm.Txn {
	if t.State == state {
		return t
	}
	past := *t
	past.State = state
	past.FinishIndex = 0
	past.FinishedAfterMS = 0
	past.Acknowledged = false
	past.Branches = slices.Clone(t.Branches)
	for i := range past.Branches {
		b := &past.Branches[i]
		if state == fsm.Preparing && !b.Application {
			b.Vote = fsm.VoteNone
			b.Content = nil
			b.Reason = nil
		}
		if state == fsm.Preparing || b.Vote != fsm.VoteReadOnly { // READ_ONLY was settled by the decision
			b.Settled = fsm.Unsettled
		}
	}
	if state == fsm.Preparing {
		past.DecideIndex = 0
		past.DecidedAfterMS = 0
		past.Reason = nil
	}
	return &past
}
