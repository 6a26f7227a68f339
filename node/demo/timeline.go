package demo

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// Failover records the events around the kill of a leader.
type Failover struct {
	Killed *Process
	At     time.Time
	Leader string // the new leader
	Events []Event
	// Outage is the longest time between two commits.
	Outage time.Duration
	// InFlight holds the results of the bookings that were in flight at the kill.
	InFlight []Result
}

// Event is a step of a failover. After counts from the kill and may be negative.
type Event struct {
	After time.Duration
	Text  string
}

// KillLeader kills the leader under load. It returns once a new leader has committed a booking that was
// submitted after the kill.
func (c *Cluster) KillLeader(ctx context.Context, l *Load) (*Failover, error) {
	leader, err := c.Leader(ctx)
	if err != nil {
		return nil, err
	}
	f := &Failover{Killed: leader, At: time.Now()}
	f.add(f.At, "%s is killed", leader.Name)
	if err := leader.Kill(); err != nil {
		return nil, err
	}
	if err := poll(ctx, func() bool { return c.observe(ctx, f) }); err != nil {
		return nil, fmt.Errorf("no node took over from %s: %w", leader.Name, err)
	}
	committed := func(r Result) bool { return r.Outcome == pb.Outcome_COMMIT && r.Began.After(f.At) }
	if err := poll(ctx, func() bool { return slices.ContainsFunc(l.Results(), committed) }); err != nil {
		return nil, fmt.Errorf("no booking was committed after %s took over: %w", f.Leader, err)
	}
	f.measure(l.Results())
	return f, nil
}

func (f *Failover) add(at time.Time, format string, args ...any) {
	f.Events = append(f.Events, Event{at.Sub(f.At), fmt.Sprintf(format, args...)})
}

// observe polls the surviving nodes, adds events to f and reports whether there is a new leader.
func (c *Cluster) observe(ctx context.Context, f *Failover) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for _, n := range c.nodes.Nodes {
		if !n.Running() {
			continue
		}
		st, err := c.client.Status(ctx, n.RPC)
		if err != nil {
			continue
		}
		if st.GetLeader() == "" && len(f.Events) == 1 {
			f.add(time.Now(), "%s notices that the leader is gone", n.ID)
		}
		if st.GetRole() == "Leader" {
			f.Leader = n.ID
			f.add(time.Now(), "%s is elected leader in term %d", n.ID, st.GetTerm())
			return true
		}
	}
	return false
}

// measure sets Outage and InFlight, and adds the commits around the outage to Events.
func (f *Failover) measure(results []Result) {
	last := f.At
	var from, to time.Time
	for _, r := range results {
		if r.Began.Before(f.At) && r.Ended.After(f.At) {
			f.InFlight = append(f.InFlight, r)
		}
		if r.Outcome != pb.Outcome_COMMIT {
			continue
		}
		if r.Ended.After(f.At) && r.Ended.Sub(last) > f.Outage {
			from, to, f.Outage = last, r.Ended, r.Ended.Sub(last)
		}
		last = r.Ended
	}
	f.add(from, "last commit")
	f.add(to, "next commit")
	for i := range f.Events { // polling may observe the election only after the next commit
		f.Events[i].After = min(f.Events[i].After, to.Sub(f.At))
	}
	slices.SortStableFunc(f.Events, func(a, b Event) int { return int(a.After - b.After) })
}
