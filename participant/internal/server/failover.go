package server

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file is the agent's part in the failover of a database. The leader decides everything (docs/design/failover.md).

// checkWorkers is how many submitted branches CheckCommits commits at a time.
const checkWorkers = 16

// epochFence restricts a database's work to the instance named by the latest fence (F2).
type epochFence struct {
	db      sqldb.FailoverDatabase // nil if the participant has none
	current atomic.Pointer[epoch]  // nil before the first fence with an instance
	// changing is a cancellable mutex for the changes of current. whileIn holds it while it waits for the database.
	changing *semaphore.Weighted
	stopWork atomic.Pointer[context.CancelFunc] // of the latest whileIn
}

// epoch identifies an instance. A restored cluster may reuse epoch numbers from the lost history.
type epoch struct{ generation, number uint32 }

func epochOf(p *pb.Fence) epoch { return epoch{p.GetGeneration(), p.GetEpoch()} }

func (e epoch) before(o epoch) bool {
	return e.generation < o.generation || e.generation == o.generation && e.number < o.number
}

// follow switches to the instance named by a verified fence. It returns an error if the fence belongs to an older epoch.
func (f *epochFence) follow(ctx context.Context, p *pb.Fence) error {
	if f.db == nil {
		return nil
	}

	isNewer := func() bool {
		current := f.current.Load()
		return p.GetInstance() != "" && (current == nil || current.before(epochOf(p)))
	}
	if isNewer() {
		if stop := f.stopWork.Load(); stop != nil {
			(*stop)()
		}
		if err := f.changing.Acquire(ctx, 1); err != nil {
			return err
		}
		if isNewer() {
			// Calls of the old epoch must notice the change before they can reach the new instance. Calls of the new one
			// must wait until they cannot reach the old. So in between, the epoch matches no fence.
			f.current.Store(&epoch{})
			f.db.Use(p.GetInstance())
			f.current.Store(new(epochOf(p)))
		}
		f.changing.Release(1)
	}

	f.requireWatermark(p.GetWatermark())
	return f.check(p)
}

// check returns an error unless p belongs to the current epoch. It must be called again before a vote or
// acknowledgement is sent, because part of the work may have run on the next instance.
func (f *epochFence) check(p *pb.Fence) error {
	if current := f.current.Load(); current != nil && *current != epochOf(p) {
		return rpc.Errorf(rpc.ReasonNotReady, "epoch %d of the database has ended: it has restarted or failed over", p.GetEpoch())
	}
	return nil
}

// now returns the current epoch, or zero.
func (f *epochFence) now() epoch {
	if current := f.current.Load(); current != nil {
		return *current
	}
	return epoch{}
}

// whileIn runs work only if e is the current epoch and ctx has not ended, and keeps the epoch from changing until work
// returns. The arrival of a newer epoch cancels work, which may be waiting for a dead server.
func (f *epochFence) whileIn(ctx context.Context, e epoch, work func(context.Context)) {
	if f.changing.Acquire(ctx, 1) != nil {
		return
	}
	defer f.changing.Release(1)

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	f.stopWork.Store(&cancel)
	if e.number != 0 && f.now() == e {
		work(ctx)
	}
}

// requireWatermark keeps evidence of commits from being deleted on a server with a lower watermark. Call it before
// acting on a message that permits such a deletion (F1).
func (f *epochFence) requireWatermark(watermark uint64) {
	if f.db != nil {
		f.db.RequireWatermark(watermark)
	}
}

// ListInstances returns the writable servers that this process reaches. It checks no fence, because the fence's
// instance may be gone.
func (s *Server) ListInstances(ctx context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	if s.fence.epoch.db == nil {
		return nil, s.errNoDatabase()
	}
	resp, err := s.fence.epoch.db.ListInstances(ctx, req)
	if resp.GetTookMs() > 0 { // the leader needs the duration even if this request found nothing
		return resp, nil
	}
	return resp, err
}

// verifyInstance verifies a fence that must name an instance.
func (s *Server) verifyInstance(ctx context.Context, f *pb.Fence) error {
	switch {
	case s.fence.epoch.db == nil:
		return s.errNoDatabase()
	case f.GetInstance() == "" || f.GetEpoch() == 0:
		return rpc.FieldErrorf("fence", "an instance and its epoch", "%.200q and %d", f.GetInstance(), f.GetEpoch())
	}
	return s.fence.verify(ctx, f, false)
}

// Admit stores the fence's epoch and a new watermark on the fence's instance (F1, F5).
func (s *Server) Admit(ctx context.Context, req *pb.AdmitRequest) (*pb.AdmitResponse, error) {
	f := req.GetFence()
	if err := s.verifyInstance(ctx, f); err != nil {
		return nil, err
	}

	err := s.fence.epoch.db.Admit(ctx, sqldb.Admission{
		Binding: *s.fence.binding.Load(), Instance: f.GetInstance(), Epoch: f.GetEpoch(),
		From: f.GetWatermark(), Watermark: req.GetWatermark(), WatermarkMS: req.GetWatermarkMs(), UncheckedBelow: req.GetUncheckedBelow(),
	})
	if err != nil {
		return nil, rpc.Errorf(rpc.ReasonOutcomeUnknown, "cannot store epoch %d and its watermark: %w", f.GetEpoch(), err)
	}

	// Evidence may be deletable now, and a new instance may have prepared branches that the last one had settled.
	s.activity.markBusy()
	return &pb.AdmitResponse{}, nil
}

// CheckCommits commits the branches that the fence's instance holds as prepared, and reports which it lacks (F4).
func (s *Server) CheckCommits(ctx context.Context, req *pb.CheckCommitsRequest) (_ *pb.CheckCommitsResponse, err error) {
	branches := req.GetBranches()
	if len(branches) > maxBatch {
		return nil, rpc.FieldErrorf("branches", fmt.Sprint("at most ", maxBatch), "%d", len(branches))
	}
	refs := make([]resource.Ref, len(branches))
	for i, b := range branches {
		if refs[i], err = s.parseRef(req.GetFence(), b.GetBranch()); err != nil {
			return nil, err
		}
	}
	if err := s.verifyInstance(ctx, req.GetFence()); err != nil {
		return nil, err
	}

	resp := &pb.CheckCommitsResponse{Committed: make([]bool, len(branches))}
	applications := map[fsm.Digest]int{} // their indexes, by the digest of the name
	var runs []string
	var work errgroup.Group
	work.SetLimit(checkWorkers)
	for i, b := range branches {
		if b.GetRun() != "" {
			applications[refs[i].Digest] = i
			runs = append(runs, refs[i].ID+":"+b.GetRun())
			continue
		}
		work.Go(func() (err error) {
			resp.Committed[i], err = s.checkSubmitted(ctx, refs[i])
			return err
		})
	}
	if len(runs) > 0 {
		work.Go(func() error { return s.checkApplications(ctx, slices.Compact(runs), applications, resp.Committed) })
	}

	if err := work.Wait(); err != nil {
		return nil, rpc.Errorf(rpc.ReasonOutcomeUnknown, "cannot check the commits now, try again: %w", err)
	}
	return resp, s.fence.epoch.check(req.GetFence())
}

// checkSubmitted checks a branch by running an ordinary Commit, which is acknowledged only if the branch is prepared or
// the journal records its commit.
func (s *Server) checkSubmitted(ctx context.Context, ref resource.Ref) (committed bool, _ error) {
	unlock, err := s.locks.lock(ctx, ref, nil)
	if err != nil {
		return false, err
	}
	defer unlock()

	st, err := s.callSettle(ctx, ref, commit)
	committed = err == nil && st.Settled == pb.Settled_SETTLED_DONE
	if committed && s.doubt.remove(ref) {
		s.alerts.resolve(ref, branchAlerts...)
	}
	return committed, err
}

// checkApplications sets committed[i] for each of the wanted application branches that the database has.
func (s *Server) checkApplications(ctx context.Context, runs []string, wanted map[fsm.Digest]int, committed []bool) error {
	db := s.fence.epoch.db
	found, err := db.FindApplications(ctx, runs)
	if err != nil {
		return err
	}

	var decisions []sqldb.ApplicationDecision
	var indexes []int
	for _, b := range found {
		if i, ok := wanted[fsm.DigestOf([]byte(b.Name))]; ok && !slices.Contains(indexes, i) {
			decisions = append(decisions, sqldb.ApplicationDecision{Branch: b, Commit: true})
			indexes = append(indexes, i)
		}
	}

	settlements, err := s.settleApplications(ctx, db, decisions)
	for n, st := range settlements {
		if st.Settled == pb.Settled_SETTLED_UNSPECIFIED {
			return fmt.Errorf("branch %s is not settled yet: %s", decisions[n].Name, st.Message)
		}
		committed[indexes[n]] = st.Settled == pb.Settled_SETTLED_DONE
	}
	return err
}

// rollBackPresumed rolls back submitted branches for which the leader answered PRESUMED_ABORT (F5). asked is the epoch
// of the inquiry. The answer is not remembered, because another instance may hold such a branch even though its
// transaction committed. A branch that stays prepared is included in a later inquiry.
func (q *inquirer) rollBackPresumed(ctx context.Context, refs []resource.Ref, asked epoch) {
	if len(refs) == 0 {
		return
	}

	ctx, done := q.rollbackTimeout.Start(ctx, cleanupTimeout)
	defer done()
	q.fence.epoch.whileIn(ctx, asked, func(ctx context.Context) {
		for _, ref := range refs {
			unlock, err := q.locks.lock(ctx, ref, nil)
			if err != nil {
				return
			}
			st, err := q.callSettle(ctx, ref, rollback)
			unlock()

			// Any other result means that the list of prepared branches was outdated. It does not indicate a heuristic
			// outcome.
			switch {
			case err != nil:
				q.warnUnlessDown("cannot roll back a branch that belongs to no commit, trying again later", "txn", ref.ID, "attempt", ref.Attempt, "error", err)
			case st.Settled == pb.Settled_SETTLED_DONE && q.doubt.remove(ref):
				q.alerts.resolve(ref, branchAlerts...)
				q.metrics.settlements.WithLabelValues(rollback.String(), st.Settled.String()).Inc()
			}
		}
	})
}
