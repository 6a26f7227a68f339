package interactive

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/access"
)

// A service can hold a branch open between the calls of a run. If the caller cannot reach that service at the end, the
// hold is lost, and would keep its locks until the run's timeout. So an agent asks about branches that have been
// running for some time, and ends their sessions if their run has ended (A9).
//
// A database shows the agent only a short hash of a running branch's run: its tag. The leader remembers the latest
// holding runs in order to map tags back to runs. Whether a run has ended is always read from the log.

const (
	// keptHeldRuns is the number of holding runs that the leader remembers per caller.
	keptHeldRuns = 8192
	// maxEndedRuns limits the runs of one caller in an answer. A caller can choose runs that all have the same tag.
	maxEndedRuns = 256
	// holdGrace lets a service that was told about the end roll back by itself, and keep its connection.
	holdGrace = 500 * time.Millisecond
)

// heldRun is a holding run that its caller has submitted or released.
type heldRun struct {
	id, run string
	tag     uint32
	at      time.Duration // State.Now
}

// RememberHeldRun notes that a run with holds is being submitted or released.
func (rs *Runs) RememberHeldRun(ctx context.Context, id, run string) {
	rs.heldRuns.Add(access.CallerOf(ctx).String(), heldRun{id: id, run: run, tag: receipt.RunTag(id + ":" + run), at: rs.State.Now()})
}

// InheritRuns remembers the runs that ended under earlier leaders. The log does not say which of them had holds.
func (rs *Runs) InheritRuns() {
	for _, r := range replicated.Read(rs.State, (*fsm.Machine).LatestRuns) {
		rs.heldRuns.Add("earlier leaders", heldRun{id: r.ID, run: r.Run, tag: receipt.RunTag(r.ID + ":" + r.Run)})
	}
}

// endedRuns returns ID:RUN of the remembered runs that have one of the tags, and to which no branch can be added.
func (rs *Runs) endedRuns(tags []uint32) (ended []string) {
	if len(tags) == 0 {
		return nil
	}

	slices.Sort(tags)
	latest := rs.State.Now() - holdGrace
	candidates := rs.heldRuns.Find(maxEndedRuns, func(r heldRun) bool {
		_, wanted := slices.BinarySearch(tags, r.tag)
		return wanted && r.at <= latest
	})

	for _, r := range candidates {
		// The Submit or Release may have failed, and then the run is still alive.
		rec, refusal := rs.State.Run(r.id, r.run)
		if decided := rec != nil && rec.State.Decided(); decided || refusal != fsm.NotRefused {
			ended = append(ended, r.id+":"+r.run)
		}
	}
	slices.Sort(ended)
	return slices.Compact(ended)
}
