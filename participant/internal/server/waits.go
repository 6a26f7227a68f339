package server

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A branch has no lock timeout, so its agent ends the waits that must not last: those of the victims that the leader has
// chosen, and those that are overdue. The latter need no leader. See docs/design/deadlocks.md.

const (
	waitsEvery = 100 * time.Millisecond
	// reportTimeout is also how long a missing leader delays the end of an overdue wait.
	reportTimeout = 250 * time.Millisecond
)

// waitWatcher is the state of waitLoop.
type waitWatcher struct {
	*Server
	db        sqldb.WaitEnder
	obstacles obstacles
	// hasReported means that the leader may still have waits of an earlier round.
	hasReported bool
}

// waitLoop watches the waits while the database is busy, until ctx ends. Only the endpoint in use does so, because InnoDB
// does not refresh a list that is read too often. If no leader calls, every endpoint is in use.
func (w *waitWatcher) waitLoop(ctx context.Context) {
	var timeout retry.Timeout
	failing := false
	for pause := waitsEvery; retry.Sleep(ctx, pause) == nil && w.activity.awaitBusy(ctx) == nil; {
		if pause = waitsEvery; w.standsBy() {
			continue
		}

		start := time.Now()
		limited, done := timeout.Start(ctx, cleanupTimeout)
		err := w.round(limited)
		if err != nil {
			log := w.log.Warn
			if failing || limited.Err() != nil || IsTransient(err) || errors.Is(err, sqldb.ErrWaitsHidden) {
				log = w.log.Debug
			}
			log("cannot watch the lock waits of application branches", "error", err)
		}
		failing = err != nil
		done()

		// A server that is slow to list its locks gets as much time for other work.
		if took := time.Since(start); took < 5*waitsEvery {
			pause -= min(took, pause)
		} else {
			pause = took
		}
	}
}

func (w *waitWatcher) round(ctx context.Context) error {
	sessions, err := w.db.ReadWaits(ctx)
	if err != nil {
		return err
	}
	graph := newWaitGraph(sessions)
	waits, present := graph.lockWaits(w.obstacles)
	w.obstacles = present
	if len(waits) == 0 && !w.hasReported {
		return nil
	}
	w.hasReported = len(waits) > 0

	// The report comes first, so that the leader can tell the caller why it has lost a session.
	victims := w.report(ctx, waits)
	var doomed []sqldb.Session
	for _, wait := range waits {
		if !wait.GetProtected() && (wait.GetOverdue() || slices.Contains(victims, wait.GetSession())) {
			doomed = append(doomed, *graph[wait.GetSession()])
		}
	}
	if len(doomed) == 0 {
		return nil
	}

	ended, err := w.db.EndWaits(ctx, doomed)
	if len(ended) > 0 {
		w.log.Debug("ended the sessions of waiting application branches", "sessions", ended, "victims", victims)
	}
	return err
}

// report sends the longest waits to the leader, and returns its victims.
func (w *waitWatcher) report(ctx context.Context, waits []*pb.LockWait) (victims []string) {
	slices.SortFunc(waits, func(a, b *pb.LockWait) int { return cmp.Compare(b.GetWaitMs(), a.GetWaitMs()) })
	resp, err := atLeader(ctx, w.Server, reportTimeout, func(ctx context.Context, node, cluster string) (*pb.ReportWaitsResponse, error) {
		return w.cfg.Cluster.ReportWaits(ctx, node, &pb.ReportWaitsRequest{ClusterId: cluster, Participant: w.cfg.Name, Waits: waits[:min(len(waits), maxBatch)]})
	})
	if err != nil {
		w.log.Debug("cannot report lock waits now", "error", err)
	}
	return resp.GetVictims()
}
