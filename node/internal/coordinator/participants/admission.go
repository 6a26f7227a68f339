package participants

import "github.com/concordat-tx/concordat/internal/limit"

// Compared reports whether the log is known to contain all the history that the participant has seen.
func (p *Client) Compared() bool { return p.compared.Load() }

// Superseded reports whether the last comparison found that the participant follows a newer generation.
func (p *Client) Superseded() bool { return p.superseded.Load() }

// MarkCompared records a successful comparison with the log.
func (p *Client) MarkCompared() {
	p.compared.Store(true)
	p.superseded.Store(false)
}

// MarkSuperseded records that the participant follows a newer generation.
func (p *Client) MarkSuperseded() {
	p.compared.Store(false)
	p.superseded.Store(true)
}

// ForgetComparison makes Compared false until the next successful comparison.
func (p *Client) ForgetComparison() { p.compared.Store(false) }

// Usage is a read-only view of a limit.Quota.
type Usage interface {
	Check(submitter string, n int) error
	Used() int
}

// Active counts the active transactions with a branch at the participant.
func (p *Client) Active() Usage { return &p.active }

// AddActive changes a submitter's share of Active by n.
func (p *Client) AddActive(submitter string, n int) { p.active.Add(submitter, n) }

// Undelivered counts the branches whose last call failed.
func (p *Client) Undelivered() Usage { return &p.undelivered }

// AddUndelivered changes a submitter's share of Undelivered by n.
func (p *Client) AddUndelivered(submitter string, n int) { p.undelivered.Add(submitter, n) }

// Unacknowledged counts the heuristic and given-up branches as of the last evaluation of the alerts, or is nil. A
// submitter can cause them by forging receipts (A2), so each gets a share.
func (p *Client) Unacknowledged() Usage {
	if q := p.unacknowledged.Load(); q != nil {
		return q
	}
	return nil
}

// SetUnacknowledged replaces Unacknowledged. q may be nil, and must not change afterwards.
func (p *Client) SetUnacknowledged(q *limit.Quota) { p.unacknowledged.Store(q) }
