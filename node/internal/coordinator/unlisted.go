package coordinator

import (
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/rpc/receipt"
)

// A run commits only the branches whose receipts its caller has, and the others are rolled back (A4). That is right
// after a call that has failed. But it also hides a request that took part with a copied header, and answered with a
// success. So the leader counts such branches, and keeps the latest in memory. No decision depends on them.

// keptUnlisted is the number of branches that the leader keeps for each participant.
const keptUnlisted = 250

// unlistedBranches holds the latest branches that were rolled back although their runs have committed.
type unlistedBranches struct {
	adding sync.Mutex // makes it one step to look for a branch, and to add it
	latest recent[preparedBranch]
}

// noteUnlisted records a branch once, although agents ask about it until it is rolled back.
func (l *Leadership) noteUnlisted(participant string, b receipt.Branch) {
	u := &l.unlisted
	u.adding.Lock()
	defer u.adding.Unlock()
	if known := u.latest.find(1, func(a preparedBranch) bool { return a.Name == b.Name }); len(known) > 0 {
		return
	}

	u.latest.add(participant, preparedBranch{Branch: b, participant: participant})
	l.metrics.unlisted.WithLabelValues(participant).Inc()
}

// UnlistedAt returns the sorted participants at which this leader has had an unlisted branch of a commit rolled back.
func (l *Leadership) UnlistedAt(id string) (participants []string) {
	for _, b := range l.unlisted.latest.find(1, func(b preparedBranch) bool { return b.ID == id }) {
		participants = append(participants, b.participant)
	}
	slices.Sort(participants)
	return participants
}
