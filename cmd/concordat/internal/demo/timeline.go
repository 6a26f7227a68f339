package demo

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// timeline records the events around the kill of a leader.
type timeline struct {
	kill   time.Time
	events []event
}

type event struct {
	at   time.Time
	text string
}

func (t *timeline) add(at time.Time, format string, args ...any) {
	t.events = append(t.events, event{at, fmt.Sprintf(format, args...)})
}

// killLeader kills the leader under load, and returns it. It prints the timeline once a new leader has committed
// a booking that was submitted after the kill.
func (s *scenario) killLeader(ctx context.Context, l *load) (*process, error) {
	leader, err := s.leader(ctx)
	if err != nil {
		return nil, err
	}
	t := &timeline{kill: time.Now()}
	t.add(t.kill, "%s is killed", leader.name)
	if err := leader.Kill(); err != nil {
		return nil, err
	}
	var successor string
	for ; successor == ""; successor = s.observe(ctx, t) {
		if err := retry.Sleep(ctx, 2*time.Millisecond); err != nil { // the resolution of the timeline
			return nil, fmt.Errorf("no node took over from %s: %w", leader.name, err)
		}
	}
	committed := func(r result) bool { return r.outcome == pb.Outcome_COMMIT && r.began.After(t.kill) }
	if err := localcluster.Poll(ctx, func() bool { return slices.ContainsFunc(l.results(), committed) }); err != nil {
		return nil, fmt.Errorf("no booking was committed after %s took over: %w", successor, err)
	}
	outage := t.addOutage(l.results())
	inFlight := slices.DeleteFunc(l.results(), func(r result) bool { return r.began.After(t.kill) || r.ended.Before(t.kill) })
	s.printf("\nThe leader, %s, is killed with kill -9 while %d bookings are in progress:", leader.name, len(inFlight))
	for _, e := range t.events {
		s.printf("  %6d ms  %s", e.at.Sub(t.kill).Milliseconds(), e.text)
	}
	s.printf("For %d ms no booking could commit. Bookings in progress at the kill: %s.", outage.Milliseconds(), summarize(inFlight))
	return leader, nil
}

// observe asks the surviving nodes once and adds events to t. It returns the new leader, or "".
func (c *cluster) observe(ctx context.Context, t *timeline) (leader string) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for _, n := range c.nodes.Nodes {
		if !n.Running() {
			continue
		}
		st, err := c.client.Status(ctx, n.RPC)
		if err == nil && st.GetLeader() == "" && len(t.events) == 1 {
			t.add(time.Now(), "%s notices that the leader is gone", n.ID)
		}
		if st.GetRole() == "Leader" {
			t.add(time.Now(), "%s is elected leader", n.ID)
			return n.ID
		}
	}
	return ""
}

// addOutage adds the two commits with the longest time between them since the kill, and returns that time. It
// sorts the events.
func (t *timeline) addOutage(results []result) time.Duration {
	last := t.kill
	var from, to time.Time
	for _, r := range results {
		if r.outcome != pb.Outcome_COMMIT {
			continue
		}
		if r.ended.After(t.kill) && r.ended.Sub(last) > to.Sub(from) {
			from = last
			to = r.ended
		}
		last = r.ended
	}
	t.add(from, "last commit")
	t.add(to, "next commit")
	for i, e := range t.events {
		if e.at.After(to) { // polling may observe the election only after the next commit
			t.events[i].at = to
		}
	}
	slices.SortStableFunc(t.events, func(a, b event) int { return a.at.Compare(b.at) })
	return to.Sub(from)
}
