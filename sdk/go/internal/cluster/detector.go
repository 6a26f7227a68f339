package cluster

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// A machine that dies does not close its connections. A request sent to it would wait for its full timeout while the
// run holds locks. Slowness alone proves nothing, however, since a commit request may be waiting for a participant's
// vote. The client therefore probes all nodes for evidence of a failover whenever a request is slow. See "Following a
// failover" in docs/design/libraries/cluster.md.
const (
	slowAfter         = 500 * time.Millisecond // how long a request may take before it counts as slow
	probeInterval     = 100 * time.Millisecond // the time between probes of an address
	busyProbeInterval = time.Second            // the same, while other requests are succeeding
	silentAfter       = 10                     // consecutive unanswered probes that mark an address as unresponsive
)

// failureDetector probes the nodes for as long as any try (a single transmission of a request) is slow. All of a
// client's requests share one detector.
type failureDetector struct {
	mu      sync.Mutex
	waiting map[*slowTry]struct{}
	// unanswered counts the probes sent to each address since its last response. It is nil while the detector is idle.
	unanswered map[string]int

	lastProbe, lastSuccess time.Time
}

// succeeded records that the cluster has answered a try.
func (d *failureDetector) succeeded() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lastSuccess = time.Now()
}

type slowTry struct {
	status *Status // the client's view of the cluster when it sent the try
	giveUp context.CancelCauseFunc
}

// watch returns the context for a try sent to the node that st describes. The context is cancelled if the request
// should be resent to another node. Call stop when the try ends.
func (c *Client) watch(ctx context.Context, st *Status) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(slowAfter, func() {
		try := &slowTry{st, cancel}
		c.join(try)
		<-ctx.Done()

		c.detector.mu.Lock()
		defer c.detector.mu.Unlock()
		delete(c.detector.waiting, try)
	})
	return ctx, func() { timer.Stop(); cancel(nil) }
}

// join registers a slow try, and starts the detector if it is idle.
func (c *Client) join(try *slowTry) {
	d := &c.detector
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.unanswered == nil {
		d.waiting = map[*slowTry]struct{}{}
		d.unanswered = map[string]int{}
		go func() {
			for c.probeAll() {
				time.Sleep(probeInterval)
			}
		}()
	}
	d.waiting[try] = struct{}{}
}

// probeAll probes every address. If no slow tries remain, it stops the detector and returns false. It does not wait for
// earlier probes: behind a load balancer, one may hang on the dead machine while the next reaches a healthy node.
func (c *Client) probeAll() bool {
	d := &c.detector
	d.mu.Lock()
	defer d.mu.Unlock()

	if len(d.waiting) == 0 {
		d.unanswered = nil
		return false
	}

	// If other tries are succeeding, the cluster is probably just busy, and frequent probes would add to its load.
	if time.Since(d.lastSuccess) < slowAfter && time.Since(d.lastProbe) < busyProbeInterval {
		return true
	}

	d.lastProbe = time.Now()
	for _, address := range c.nodes {
		if d.unanswered[address]++; d.unanswered[address] == silentAfter {
			c.CloseIdleConnections() // pooled connections may all lead to the dead machine
		}
		go func() { c.learn(c.statusAt(address, StatusTimeout)) }()
	}
	return true
}

// learn processes a probe's result, and cancels the tries that are no longer worth waiting for.
func (c *Client) learn(fresh *Status, err *TryError) {
	d := &c.detector
	d.mu.Lock()
	defer d.mu.Unlock()

	if responded := err == nil || err.status != 0; responded { // even an HTTP error shows that the address is alive
		delete(d.unanswered, fresh.address)
	}
	if err != nil {
		return
	}

	for try := range d.waiting {
		old := try.status
		if reason := reasonToGiveUp(old, fresh, d.unanswered[old.address] >= silentAfter); reason != nil {
			// Discard the cached choice of node, so that the request is resent elsewhere. If several tries are
			// cancelled, the idle connections need to be closed only once.
			if c.forget(old, old.address) {
				c.CloseIdleConnections()
			}
			try.giveUp(reason)
			delete(d.waiting, try)
		}
	}
}

// reasonToGiveUp returns why a try should be cancelled, or nil if it should keep waiting. old is the Status at the time
// the try was sent, and fresh is a probe result that names a leader. silent means that the node to which the try was
// sent has stopped answering probes.
func reasonToGiveUp(old, fresh *Status, silent bool) error {
	switch {
	case fresh.ClusterID != old.ClusterID || fresh.Timeline != old.Timeline:
		return nil // a different or restored cluster says nothing about our leader
	case fresh.Leader != old.Leader && fresh.Term > old.Term: // a lagging node may report an earlier term's leader
		return fmt.Errorf("no response, and node %s is now the leader", fresh.Leader)
	case silent:
		return fmt.Errorf("the node no longer responds, but %s does", fresh.address)
	}
	return nil
}
