package reports

import (
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator/recent"
)

// A run commits only the branches whose receipts its caller has, and the others are rolled back (A4). That is the
// correct result for a failed call. But it also hides a request that joined the run through a copied header and
// reported success. So the leader counts such branches, and keeps the latest in memory. No decision depends on them.

// keptUnlisted is the number of branches that the leader keeps for each participant.
const keptUnlisted = 250

// unlistedBranches holds the latest branches that were rolled back although their runs have committed.
type unlistedBranches struct {
	adding sync.Mutex // makes the lookup and insertion of a branch atomic
	latest recent.List[unlistedBranch]
}

type unlistedBranch struct {
	receipt.Branch
	participant string // its name
}

// NoteUnlisted records a branch once, although agents ask about it until it is rolled back.
func (s *Store) NoteUnlisted(participant string, b receipt.Branch) {
	u := &s.unlisted
	u.adding.Lock()
	defer u.adding.Unlock()
	if known := u.latest.Find(1, func(a unlistedBranch) bool { return a.Name == b.Name }); len(known) > 0 {
		return
	}

	u.latest.Add(participant, unlistedBranch{Branch: b, participant: participant})
	s.Metrics.Unlisted.WithLabelValues(participant).Inc()
}

// UnlistedAt returns the sorted participants at which this leader has ordered the rollback of a branch that the id's
// commit does not list.
func (s *Store) UnlistedAt(id string) (participants []string) {
	for _, b := range s.unlisted.latest.Find(1, func(b unlistedBranch) bool { return b.ID == id }) {
		participants = append(participants, b.participant)
	}
	slices.Sort(participants)
	return participants
}
