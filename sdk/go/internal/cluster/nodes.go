package cluster

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file chooses the node to which the client sends its requests. The client asks all configured nodes for their
// Status, picks the leader or a node that can forward to it, and caches the choice until it expires or a request fails.
// New runs wait while there is no leader, or while an earlier commit request (a Submit) remains unanswered.

const statusAge = 10 * time.Second // how long a Status is cached

// Status is a node's description of the cluster.
type Status struct {
	Index     string `json:"index"`     // a position in the Raft log; see Submission.Since
	IDPrefix  string `json:"id_prefix"` // the prefix that this client's transaction ids must have
	Leader    string `json:"leader"`    // the leader's node id, or empty if there is none
	Term      uint64 `json:"term,string"`
	Ready     bool   `json:"ready"` // whether this node is the leader
	ClusterID string `json:"cluster_id"`
	Timeline  string `json:"timeline"`

	address string    // the URL that responded, which may be a load balancer's
	at      time.Time // when the Status was requested
}

// search is one round of leader discovery, shared by concurrent callers.
type search struct {
	done   chan struct{}
	status *Status
	err    *TryError
}

// node returns the Status of the node to use. If the cached Status is missing or too old, it starts a search or joins
// the one in progress. If the search fails, node returns the error without retrying.
func (c *Client) node(ctx context.Context) (*Status, *TryError) {
	c.mu.Lock()
	if st := c.status; st != nil && time.Since(st.at) <= statusAge {
		c.mu.Unlock()
		return st, nil
	}
	if c.search == nil {
		c.search = &search{done: make(chan struct{})}
		go c.ask(c.search, c.failed)
	}
	s := c.search
	c.mu.Unlock()

	select {
	case <-s.done:
		return s.status, s.err
	case <-ctx.Done():
		return nil, &TryError{Message: "no node responded", cause: dialError{ctx.Err()}}
	}
}

// ask queries all nodes concurrently and chooses one, preferably the leader. failed is the address at which the last
// request failed, if any. That node is chosen only as a last resort.
func (c *Client) ask(s *search, failed string) {
	type answer struct {
		status *Status
		err    *TryError
	}
	answers := make(chan answer, len(c.nodes))
	for _, node := range c.nodes {
		go func() {
			st, err := c.statusAt(node, max(TryTimeout, StatusTimeout)) // the request outlives the search
			if err == nil {
				c.noteLateStatus(st)
			}
			answers <- answer{st, err}
		}()
	}

	enough := time.After(StatusTimeout) // ends the search, so that a hung node does not delay every run
	for waiting := len(c.nodes); waiting > 0; waiting-- {
		select {
		case <-enough:
			waiting = 0
			if s.err == nil || s.err.permanent() {
				s.err = &TryError{Message: "no node answered within 1 s: they are unreachable, or this process is short of CPU time"}
			}
		case a := <-answers:
			switch {
			case a.err != nil:
				// Keep the most useful error. A temporary error beats a permanent one, because it means that waiting
				// may help. Among temporary errors, an error response from a node beats a network failure.
				if s.err == nil || s.err.permanent() || a.err.status != 0 && !a.err.permanent() {
					s.err = a.err
				}
			case a.status.Ready && a.status.address != failed: // the leader, so look no further
				s.status = a.status
				waiting = 0
			case s.status == nil || s.status.address == failed: // usable, but wait briefly for a better answer
				s.status = a.status
				enough = time.After(100 * time.Millisecond)
			}
		}
	}

	c.mu.Lock()
	if s.status == nil && c.outage != nil {
		s.status = c.outage.late
	}
	if s.status != nil {
		s.err = nil
	}
	c.status = s.status
	c.search = nil
	c.failed = ""
	c.noteSearch(s.err)
	c.mu.Unlock()
	close(s.done)
}

// statusAt fetches the Status from one address. It fails unless that node is the leader or can forward to it.
func (c *Client) statusAt(address string, timeout time.Duration) (*Status, *TryError) {
	st := &Status{address: address, at: time.Now()}
	if err := c.try(context.Background(), timeout, address+"/v1/cluster", "", nil, st); err != nil {
		if hungUp := err.status == 0 && err.sent() && !errors.Is(err.cause, context.DeadlineExceeded); hungUp {
			err.Message = address + " sent no HTTP response, so it may be a node's gRPC port; use the HTTP port, which is 7201 by default"
		}
		return st, err
	}

	err := &TryError{status: http.StatusServiceUnavailable}
	switch {
	case st.Leader == "" && !st.Ready:
		err.Message = address + " has no known leader"
		err.Details.Reason = "NO_LEADER"
	case st.ClusterID == "": // requests need the cluster id, which the node learns by applying its Raft log
		err.Message = address + " is still starting"
		err.Details.Reason = "NOT_READY"
	default:
		return st, nil
	}
	return st, err
}

// forget removes st from the cache. It does nothing and returns false if st is no longer cached. failed names a node
// for the next search to avoid, or is empty.
func (c *Client) forget(st *Status, failed string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.status != st {
		return false
	}
	c.status = nil
	c.failed = failed
	return true
}

// Refresh makes the next run begin with a Status that is newer than st.
func (c *Client) Refresh(st *Status) { c.forget(st, "") }

// Ready waits until the cluster has a responsive leader, and returns the Status for a new run. Without a leader, a run
// would prepare branches that keep their locks while no node can commit them. Unless outwait is set, Ready gives up
// when there is an outage; see outage.go.
func (c *Client) Ready(ctx context.Context, outwait bool) (*Status, *wire.Error) {
	var last *TryError
	for tries := 0; ; tries++ {
		if c.closed.Err() != nil {
			return nil, &wire.Error{Name: "client-not-configured", Message: "the client is closed"}
		}
		if err := c.outageError(); err != nil && !outwait {
			return nil, err.AsError("", nil)
		}

		c.mu.Lock()
		blocked := c.unanswered > 0
		answered := c.answered
		c.mu.Unlock()
		if blocked {
			select {
			case <-answered:
				continue
			case <-time.After(outageInterval):
				continue
			case <-ctx.Done():
				return nil, (&wire.Error{Reason: "NO_LEADER", Name: "no-leader", Message: "no run was started, because the cluster has not answered an earlier Submit"}).Because(ctx.Err())
			}
		}

		st, err := c.node(ctx)
		if err == nil {
			return st, nil
		}
		if last == nil || ctx.Err() == nil { // keep the real cause rather than an error due to the deadline
			last = err
		}
		if err.permanent() || !pause(ctx, tries) {
			return nil, last.AsError("", nil).Because(ctx.Err())
		}
	}
}

// block prevents new runs from starting until unblock is called. It is used while an unanswered Submit is being resent,
// because new runs would lock more rows at a time when the cluster may be unable to commit.
func (c *Client) block() (unblock func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.unanswered++; c.unanswered == 1 {
		c.answered = make(chan struct{})
	}
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.unanswered--; c.unanswered == 0 {
			close(c.answered)
		}
	}
}
