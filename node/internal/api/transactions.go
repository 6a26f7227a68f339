package api

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/deadlocks"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/reports"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Limits of one List page. maxListBytes leaves space in rpc.MaxResponseBytes for the largest possible transaction
// and for framing.
const (
	defaultList  = 100
	maxList      = 1000
	maxListBytes = rpc.MaxResponseBytes / 4
)

// Get returns a transaction from the verified leader or, if req.Stale is set, from this node's state.
func (s *Server) Get(ctx context.Context, req *pb.GetRequest) (*pb.TransactionResponse, error) {
	if err := fsm.CheckID("id", req.GetId()); err != nil {
		return nil, err
	}
	if req.GetStale() {
		return s.getLocal(req.GetId())
	}
	return atLeader(ctx, s, pb.Coordinator_Get_FullMethodName, req, func(l *coordinator.Leadership) (*pb.TransactionResponse, error) {
		txn, err := s.getVerified(ctx, l, req.GetId())
		if txn == nil && err == nil {
			return nil, cmp.Or(l.Census.CheckUnknown(ctx, req.GetId()), notFound(req.GetId()))
		}
		return txn, err
	})
}

// Check reports whether a run may use an id, or else returns the id's transaction once it is decided.
func (s *Server) Check(ctx context.Context, req *pb.CheckRequest) (*pb.CheckResponse, error) {
	id := req.GetId()
	if err := cmp.Or(fsm.CheckID("id", id), checkOptional(receipt.CheckRun, "run", req.GetRun())); err != nil {
		return nil, err
	}

	return atLeader(ctx, s, pb.Coordinator_Check_FullMethodName, req, func(l *coordinator.Leadership) (*pb.CheckResponse, error) {
		l.Transactions.AwaitDecision(ctx, id)
		txn, err := s.getVerified(ctx, l, id)
		if err != nil {
			return nil, err
		}
		if txn != nil {
			return &pb.CheckResponse{Transaction: txn}, nil
		}

		// After a restore, any unknown id may have committed. Refusing them all would stop the application, so only
		// evidence counts: a branch of this id that is still prepared.
		if e := l.Census.Locate(ctx, history.MayHaveCommitted(id, nil)); e.Details[rpc.DetailPreparedAt] != "" {
			return nil, e
		}
		if req.GetRun() != "" {
			l.Deadlocks.Names.NoteCheck(deadlocks.Name{ID: id, Caller: access.CallerOf(ctx).String()}, req.GetRun())
		}
		return &pb.CheckResponse{Free: true}, nil
	})
}

// getVerified confirms that this node still leads, and returns the transaction with the id, or nil if there is none.
func (s *Server) getVerified(ctx context.Context, l *coordinator.Leadership, id string) (*pb.TransactionResponse, error) {
	if err := l.State.Verify(ctx); err != nil {
		return nil, err
	}

	a, err := l.Transactions.Get(ctx, id)
	if err == nil && a.Record == nil {
		s.Replica.View(func(m *fsm.Machine) { a.Record = m.TxnOrOutcome(id) })
	}
	if err == nil && a.Record == nil {
		return nil, nil
	}

	r, err := s.outcomeResponse(ctx, l, a, err)
	if err == nil {
		s.addProgress(r)
	}
	return r, err
}

// getLocal returns a transaction from this node's state, which may be stale.
func (s *Server) getLocal(id string) (*pb.TransactionResponse, error) {
	var rec *fsm.Txn
	var idsLost bool
	if err := s.checkHasState(); err != nil {
		return nil, err
	}
	s.Replica.View(func(m *fsm.Machine) { rec, idsLost = m.TxnOrOutcome(id), m.IDsLost() })
	switch {
	case rec == nil && idsLost, rec.MayHaveCommitted():
		return nil, history.MayHaveCommitted(id, rec)
	case rec == nil:
		return nil, notFound(id)
	}
	return s.response(rec, s.Since()), nil
}

// checkHasState returns NO_LEADER if this node waits for a cluster. Its empty state would report every transaction as unknown.
func (s *Server) checkHasState() error {
	if waiting := s.Replica.Waiting(); waiting != "" {
		return rpc.Errorf(rpc.ReasonNoLeader, "%s", waiting)
	}
	return nil
}

func notFound(id string) error {
	e := rpc.Errorf(rpc.ReasonNotFound, "transaction %s was not found. A delayed request may still start it; to prevent that, abort the id", id)
	e.Txn = id
	return e
}

// List returns one page of transactions from this node's state, which may be stale. The log lacks the votes and
// acknowledgements of an unfinished transaction, so if the page contains such a transaction, List prefers the leader's answer.
func (s *Server) List(ctx context.Context, req *pb.ListRequest) (*pb.ListResponse, error) {
	if err := cmp.Or(checkList(req), s.checkHasState()); err != nil {
		return nil, err
	}
	out := &pb.ListResponse{}
	err := s.scan(ctx, func() error { return s.list(req, access.CallerOf(ctx), out) })
	unfinished := func(t *pb.TransactionResponse) bool {
		return t.GetState() == pb.State_STATE_PREPARING || len(t.GetPending()) > 0
	}
	if !slices.ContainsFunc(out.GetTransactions(), unfinished) {
		return out, err
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	led, _ := atLeaderOnce(ctx, s, pb.Coordinator_List_FullMethodName, req, func(*coordinator.Leadership) (*pb.ListResponse, error) { return out, nil })
	return cmp.Or(led, out), nil // a list needs no leader
}

// scan throttles work that visits every retained transaction.
func (s *Server) scan(ctx context.Context, work func() error) error {
	return s.scans.Do(ctx, access.CallerOf(ctx).String(), func() (time.Duration, error) {
		start := time.Now()
		err := work()
		return time.Since(start), err
	})
}

// list fills out with one page.
func (s *Server) list(req *pb.ListRequest, caller *access.Caller, out *pb.ListResponse) error {
	var snapshot *fsm.Snapshot
	s.Replica.View(func(m *fsm.Machine) { snapshot, out.Index = m.Snapshot(), fsm.Since(m.Generation(), m.Index()) })
	query := listQuery(req, caller, snapshot, s.Cluster.Wall())
	if query.After != "" && !query.OnlyLive {
		query.Sorted = s.sorted.of(snapshot, query.Order)
	}
	list, more, err := snapshot.List(query)
	if err != nil {
		return err
	}
	for _, t := range list {
		out.Transactions = append(out.Transactions, s.listed(t, out.GetIndex()))
	}
	if n := fitCount(out.GetTransactions(), maxListBytes); more || n < len(list) {
		out.Transactions = out.GetTransactions()[:n]
		out.More = true
		out.Next = query.Order.Cursor(list[n-1])
	}
	return nil
}

// listed converts a record for a list.
func (s *Server) listed(t *fsm.Txn, index uint64) *pb.TransactionResponse {
	r := s.response(t, index)
	r.Name = new(t.Name)
	r.Caller = new(t.Submitter)
	s.addProgress(r)
	return r
}

// fitCount returns how many leading transactions fit into limit bytes. The first one always counts.
func fitCount[M proto.Message](list []M, limit int) int {
	for i, t := range list {
		if limit -= proto.Size(t); limit < 0 {
			return max(i, 1)
		}
	}
	return len(list)
}

func checkList(req *pb.ListRequest) error {
	return cmp.Or(
		require(req.GetLimit() <= maxList, "limit", "1 to 1000", "%d", req.GetLimit()),
		require(pb.Order_name[int32(req.GetOrder())] != "", "order", "an order of transactions", "%d", req.GetOrder()),
		checkFilter(req),
		checkMinimum("min_age", req.GetMinAge()),
	)
}

// checkMinimum checks the optional duration of a filter.
func checkMinimum(field string, d *durationpb.Duration) error {
	return require(d == nil || d.IsValid() && d.AsDuration() >= 0, field, "a duration of at least 0", "%v", d.AsDuration())
}

// listQuery converts req to a query. Ages are relative to now.
func listQuery(req *pb.ListRequest, caller *access.Caller, snapshot *fsm.Snapshot, now time.Time) fsm.ListQuery {
	q := fsm.ListQuery{Order: fsm.Order(req.GetOrder()), After: req.GetAfter(), Limit: cmp.Or(int(req.GetLimit()), defaultList)}
	youngest := int64(math.MaxInt64) // latest begin time that matches
	if req.GetMinAge() != nil {
		youngest = now.Add(-req.GetMinAge().AsDuration()).UnixMilli()
	}
	finished := func(s pb.State) bool { return fsm.State(s).Finished() || s == pb.State_STATE_MAY_HAVE_COMMITTED }
	mayBeLost := req.GetNeedsOperator() && snapshot.HasListedLosses() // a lost commit is among the finished records
	q.OnlyLive = req.GetUnfinished() || req.GetNeedsOperator() && !mayBeLost || len(req.GetStates()) > 0 && !slices.ContainsFunc(req.GetStates(), finished)
	name := rpc.ShortName(req.GetName())
	q.Match = func(t *fsm.Txn) bool {
		return caller.SeesID(t.ID) && matches(req, t, t.State) &&
			(name == "" || name == reports.NameOf(t)) &&
			(!req.GetNeedsOperator() || snapshot.WithLosses(t).NeedsOperator()) &&
			(!req.GetHeuristic() || snapshot.WithLosses(t).Heuristic() != fsm.NoHeuristic) &&
			(!req.GetUnfinished() || !t.State.Finished()) && t.BegunMS <= youngest
	}
	return q
}

// filter is the part that ListRequest and WatchRequest have in common.
type filter interface {
	GetStates() []pb.State
	GetParticipant() string
}

func checkFilter(f filter) error {
	for i, st := range f.GetStates() {
		if _, ok := pb.State_name[int32(st)]; !ok || st == pb.State_STATE_UNSPECIFIED {
			return rpc.FieldErrorf("states", "states of a transaction", "%d at %d", st, i)
		}
	}
	return checkOptional(fsm.CheckParticipant, "participant", f.GetParticipant())
}

// matches reports whether t, in the given state, passes the filter.
func matches(f filter, t *fsm.Txn, state fsm.State) bool {
	return (len(f.GetStates()) == 0 || slices.Contains(f.GetStates(), shownState(t, state))) &&
		(f.GetParticipant() == "" || t.BranchOf(f.GetParticipant()) >= 0)
}

// Abort aborts an undecided transaction, or prevents an unknown id from ever beginning (P10).
func (s *Server) Abort(ctx context.Context, req *pb.AbortRequest) (*pb.TransactionResponse, error) {
	if err := cmp.Or(fsm.CheckID("id", req.GetId()), checkBytes("message", len(req.GetMessage()), fsm.MaxReasonBytes)); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Coordinator_Abort_FullMethodName, req, func(l *coordinator.Leadership) (*pb.TransactionResponse, error) {
		a, err := l.Transactions.Abort(ctx, req)
		return s.outcomeResponse(ctx, l, a, err)
	})
}

// Retry ends the backoff of one transaction, or of all branches at one participant.
func (s *Server) Retry(ctx context.Context, req *pb.RetryRequest) (*pb.RetryResponse, error) {
	id := req.GetId()
	participant := req.GetParticipant()
	if (id == "") == (participant == "") {
		return nil, rpc.FieldErrorf("id", "either a transaction or a participant", "both or neither")
	}
	if err := cmp.Or(checkOptional(fsm.CheckID, "id", id), checkOptional(fsm.CheckParticipant, "participant", participant)); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Coordinator_Retry_FullMethodName, req, func(l *coordinator.Leadership) (*pb.RetryResponse, error) {
		n, err := l.Transactions.Retry(id, participant)
		if err == nil && n == 0 && id != "" { // finished, or not known
			_, err = s.getLocal(id)
		}
		return &pb.RetryResponse{Transactions: n}, err
	})
}

// Resolve gives up branches, acknowledges a heuristic outcome, or replaces a lost decision.
func (s *Server) Resolve(ctx context.Context, req *pb.ResolveRequest) (*pb.TransactionResponse, error) {
	if err := fsm.CheckID("id", req.GetId()); err != nil {
		return nil, err
	}
	switch decision, giveUp := req.GetDecision(), len(req.GetGiveUp()) > 0; {
	case decision == pb.Outcome_OUTCOME_UNSPECIFIED:
		if req.GetAcknowledge() == giveUp {
			return nil, rpc.FieldErrorf("give_up", "either branches to give up, or acknowledge", "both or neither")
		}
	case decision != pb.Outcome_COMMIT && decision != pb.Outcome_ABORT, giveUp, req.GetAcknowledge():
		return nil, rpc.FieldErrorf("decision", "COMMIT or ABORT, without give_up and acknowledge", "%s", decision)
	}
	if req.GetForce() && req.GetDecision() == pb.Outcome_OUTCOME_UNSPECIFIED {
		return nil, rpc.FieldErrorf("force", "only with a decision", "none")
	}
	if run := req.GetRun(); run != "" && (req.GetDecision() != pb.Outcome_COMMIT || receipt.CheckRun("run", run) != nil) {
		return nil, rpc.FieldErrorf("run", "8 to 15 characters of [A-Za-z0-9], and only with the decision COMMIT", "%.32q", run)
	}
	return atLeader(ctx, s, pb.Coordinator_Resolve_FullMethodName, req, func(l *coordinator.Leadership) (*pb.TransactionResponse, error) {
		return s.leaderResponse(l.Operator.Resolve(ctx, req))
	})
}

// Details returns where a transaction's decision is in the log, and its lock conflicts.
func (s *Server) Details(ctx context.Context, req *pb.DetailsRequest) (*pb.DetailsResponse, error) {
	if err := fsm.CheckID("id", req.GetId()); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Inspection_Details_FullMethodName, req, func(l *coordinator.Leadership) (*pb.DetailsResponse, error) {
		out := &pb.DetailsResponse{Splits: view(s, func(m *fsm.Machine) []string { return m.Splits(req.GetId()) })}
		out.UnlistedAt = l.Reports.UnlistedAt(req.GetId())
		if req.GetEvidence() {
			waiting, _ := l.Census.FindWaiting(ctx, req.GetId())
			out.Evidence = l.Census.Evidence(ctx, req.GetId(), waiting)
		}
		t := view(s, func(m *fsm.Machine) *fsm.Txn { return m.Txn(req.GetId()) })
		if t != nil {
			out.Name, out.Caller = t.Name, t.Submitter
		}
		if t != nil && t.DecideIndex != 0 {
			out.DecisionIndex = t.DecideIndex
			// Terms never decrease. So if a later entry has the term of the attempt, the decision has it too.
			term, exact := s.Replica.TermAt(t.DecideIndex)
			if exact || term == t.Attempt.Term && view(s, (*fsm.Machine).Generation) == t.Attempt.Generation {
				out.DecisionTerm = term
			}
		}
		return out, s.scan(ctx, func() error {
			out.BlockedBy, out.Blocks = l.Transactions.Conflicts(req.GetId())
			return nil
		})
	})
}
