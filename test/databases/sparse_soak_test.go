//go:build soak

package databases

import (
	"context"
	"crypto/rand"
	"flag"
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var (
	sparseRounds    = flag.Int("sparse", 0, "measure so many transactions that are 15 s apart (needs an idle machine)")
	sparseRoundTrip = flag.Duration("sparse-round-trip", 2*time.Millisecond, "between the agents and their database")
)

// series is one kind of transaction on one kind of database. It has its own cluster, which nothing else keeps warm.
type series struct {
	*slowSystem
	name           string
	prepare        func(context.Context, string) (*pb.SubmitRequest, error)
	steady, sparse []time.Duration
}

// measure returns the time from a transaction's start until its branch has committed.
func (s *series) measure() time.Duration {
	start := time.Now()
	req, err := s.prepare(within(s.T), rand.Text())
	must(s.T, err)

	req.Wait = pb.Wait_COMPLETED
	if r, err := s.Client.Submit(within(s.T), req); r.GetOutcome() != pb.Outcome_COMMIT {
		s.T.Fatalf("%s: %v, %v", s.name, r, err)
	}
	return time.Since(start)
}

func median(times []time.Duration) time.Duration {
	return slices.Sorted(slices.Values(times))[len(times)/2].Round(10 * time.Microsecond)
}

// One transaction every 15 s takes at most twice as long as one of twenty a second.
func TestSparseTraffic(t *testing.T) {
	testgroup.Sparse(t)
	if *sparseRounds == 0 {
		t.Skip("run make bench PARTS=sparse")
	}
	const steadyEvery, sparseEvery = 50 * time.Millisecond, 15 * time.Second

	start := func(kind string) *slowSystem {
		s := planSlowSystem(t, kind, slowConfig{nodes: 3, databases: 1, defaultLimit: true})
		s.link.roundTrip.Store(int64(*sparseRoundTrip))
		s.StartAll()
		s.awaitCommits()
		return s
	}
	var all []*series
	for _, kind := range databases {
		a, b := start(kind), start(kind)
		all = append(all,
			&series{slowSystem: a, name: kind + ", submitted", prepare: a.submitted},
			&series{slowSystem: b, name: kind + ", interactive", prepare: b.interactive})
	}

	// The series take turns, so that none competes with another for a processor.
	turn := sparseEvery / time.Duration(len(all))
	for _, s := range all {
		tick := time.Tick(steadyEvery)
		for range turn / steadyEvery {
			<-tick
			s.steady = append(s.steady, s.measure())
		}
		s.link.accepted.Store(0)
	}
	tick := time.Tick(turn)
	for range *sparseRounds {
		for _, s := range all {
			<-tick
			s.sparse = append(s.sparse, s.measure())
		}
	}

	for _, s := range all {
		steady, sparse := median(s.steady), median(s.sparse)
		logins := float64(s.link.accepted.Load()) / float64(*sparseRounds)
		t.Logf("%s: steady %s, sparse %s (%.2f times), %.1f logins in %s, %d open connections",
			s.name, steady, sparse, float64(sparse)/float64(steady), logins, sparseEvery, s.link.open.Load())
		if sparse > 2*steady {
			t.Errorf("%s: want at most twice the steady median, got %v", s.name, s.sparse)
		}
	}
}
