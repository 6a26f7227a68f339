package cluster

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
)

// Transactions that wait for a leader throughout an outage would occupy all of an application's workers, so they fail at
// once when the outage has outlasted any election. After a search has failed, the client keeps searching in the
// background. It thus notices the cluster's return, and never takes two elections for one outage. See rule L8 in
// docs/design/libraries/cluster.md.
const (
	outageAfter    = 5 * time.Second        // how long no node must have reported a leader
	outageInterval = 500 * time.Millisecond // the pause between background searches
	outageEvidence = 3 * time.Second        // how long a failed search counts, in case the process is suspended
	outageIdle     = time.Minute            // how long the searches continue without a transaction
)

// An outage is a series of searches that found no leader. Client.mu guards its fields.
type outage struct {
	since     time.Time // when the first search ended
	confirmed time.Time // when the last search ended
	needed    time.Time // when a transaction last asked about it
	cause     *TryError
	late      *Status // a Status with a leader that has arrived since the first search ended, or nil
}

// noteLateStatus keeps a Status for the next search that finds none in time. A process that is short of CPU time may
// read every answer too late, and must not take that for an outage.
func (c *Client) noteLateStatus(st *Status) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.outage != nil {
		c.outage.late = st
	}
}

// noteSearch records the result of a search. It requires c.mu.
func (c *Client) noteSearch(err *TryError) {
	if err == nil || err.permanent() {
		c.outage = nil
		return
	}

	now := time.Now()
	if c.outage == nil || now.Sub(c.outage.confirmed) > outageEvidence {
		c.outage = &outage{since: now, needed: now}
		go c.searchDuring(c.outage)
	}
	c.outage.confirmed, c.outage.cause = now, err
}

func (c *Client) searchDuring(o *outage) {
	for contexts.Sleep(c.closed, outageInterval) {
		c.mu.Lock()
		if c.outage == o && time.Since(o.needed) > outageIdle {
			c.outage = nil
		}
		over := c.outage != o
		c.mu.Unlock()

		if over {
			return
		}
		_, _ = c.node(context.Background()) // the search itself records its result
	}
}

// outageError returns the error for a run that should not wait for a leader, or nil.
func (c *Client) outageError() *TryError {
	c.mu.Lock()
	defer c.mu.Unlock()

	o := c.outage
	if o == nil {
		return nil
	}
	o.needed = time.Now()
	if o.late != nil || o.confirmed.Sub(o.since) < outageAfter || time.Since(o.confirmed) > outageEvidence {
		return nil
	}

	err := &TryError{Message: "no run was started, because no node has reported a leader for 5 s or more: " + o.cause.Message, cause: o.cause.cause}
	err.Details.Reason = "NO_LEADER"
	return err
}
