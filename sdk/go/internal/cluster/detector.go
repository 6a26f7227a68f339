package cluster

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// A machine that dies closes no connection, so a try at it would wait for its whole timeout, and its run would keep
// its locks. But a slow try alone proves nothing: a Submit may be waiting for a vote. So slow tries ask the nodes.
// See "Following a failover" in docs/design/libraries/cluster.md.
const (
	slowAfter     = 500 * time.Millisecond // the detector then watches a try
	probeInterval = 100 * time.Millisecond // between two probes to an address
	silentAfter   = 10                     // probes in a row without a response
)

// failureDetector asks the nodes for their Status on behalf of all slow tries of a client. It runs while there are any.
type failureDetector struct {
	mu      sync.Mutex
	waiting map[*slowTry]struct{}
	// unanswered counts the probes to each address since its last response. It is nil unless the detector runs.
	unanswered map[string]int
}

type slowTry struct {
	status *Status // with which it was sent
	giveUp context.CancelCauseFunc
}

// watch returns the context for a try that is sent with st. It is cancelled if the try is better sent to another node.
// The caller must call stop when the try has ended.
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

// join adds a try to the detector, and starts that if necessary.
func (c *Client) join(try *slowTry) {
	d := &c.detector
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.unanswered == nil {
		d.waiting, d.unanswered = map[*slowTry]struct{}{}, map[string]int{}
		go func() {
			for c.probeAll() {
				time.Sleep(probeInterval)
			}
		}()
	}
	d.waiting[try] = struct{}{}
}

// probeAll sends a probe to each address, or stops the detector and returns false. It does not wait for earlier
// probes: behind a load balancer, one may hang at the dead machine while the next reaches a node that lives.
func (c *Client) probeAll() bool {
	d := &c.detector
	d.mu.Lock()
	defer d.mu.Unlock()

	if len(d.waiting) == 0 {
		d.unanswered = nil
		return false
	}

	for _, address := range c.nodes {
		if d.unanswered[address]++; d.unanswered[address] == silentAfter {
			c.CloseIdleConnections()
		}
		go func() { c.learn(c.statusAt(address)) }()
	}
	return true
}

// learn gives up the tries that the result of a probe shows to be hopeless.
func (c *Client) learn(news *Status, err *TryError) {
	d := &c.detector
	d.mu.Lock()
	defer d.mu.Unlock()

	if responded := err == nil || err.status != 0; responded {
		delete(d.unanswered, news.address)
	}
	if err != nil {
		return
	}

	for try := range d.waiting {
		old := try.status
		if reason := reasonToGiveUp(old, news, d.unanswered[old.address] >= silentAfter); reason != nil {
			if c.forget(old, old.address) {
				c.CloseIdleConnections()
			}
			try.giveUp(reason)
			delete(d.waiting, try)
		}
	}
}

// reasonToGiveUp returns nil if a try that was sent with old should go on waiting. news names a leader.
func reasonToGiveUp(old, news *Status, silent bool) error {
	switch {
	case news.ClusterID != old.ClusterID || news.Timeline != old.Timeline:
		return nil
	case news.Leader != old.Leader && news.Term > old.Term: // a node that lags names a leader of an earlier term
		return fmt.Errorf("no answer, and node %s leads now", news.Leader)
	case silent:
		return fmt.Errorf("the node no longer answers, but %s does", news.address)
	}
	return nil
}
