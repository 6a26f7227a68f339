package rpc

import (
	"cmp"

	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// MaxSessions is the maximum number of sessions in a list, and of waits in a report.
	MaxSessions = 1000
	// MaxSessionIDBytes limits the id of a session. It leaves room for the name of a prepared transaction.
	MaxSessionIDBytes = 256
)

// CompareSessions orders a list so that a limit cuts off what matters least. The sessions that block others come first,
// then those that wait, and then the rest, each from the oldest to the youngest.
func CompareSessions(a, b *pb.Session, aBlocks, bBlocks bool) int {
	rank := func(s *pb.Session, blocks bool) int {
		switch {
		case blocks:
			return 0
		case s.WaitMs != nil:
			return 1
		}
		return 2
	}
	return cmp.Or(cmp.Compare(rank(a, aBlocks), rank(b, bBlocks)), cmp.Compare(b.GetAgeMs(), a.GetAgeMs()))
}
