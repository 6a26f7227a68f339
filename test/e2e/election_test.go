package e2e

import (
	"flag"
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

var kills = flag.Int("kills", 0, "how many leaders TestElectionsWithALateFollower kills; 0 skips it")

// The follower that should campaign first is stopped until 15 to 30 ms after the leader's death. Each kill must cost
// only one election. The test logs the pauses, from the kill to the next commit.
func TestElectionsWithALateFollower(t *testing.T) {
	if *kills == 0 {
		t.Skip("needs an idle machine; run 'make bench PARTS=elections'")
	}
	c := cluster.Start(t, localcluster.Config{Participants: []string{"seats"}})
	term := func() uint64 {
		status, err := c.Client.Status(cluster.Within(t, cluster.Patience), c.MustLead().RPC)
		must(t, err)
		return status.GetTerm()
	}
	commit := func() {
		request := &pb.SubmitRequest{Branches: []*pb.Branch{cluster.Branch("seats", `{"op":"add","key":"n","delta":1}`)}}
		resp, err := c.Client.Submit(cluster.Within(t, cluster.Patience), request)
		if err != nil || resp.GetOutcome() != pb.Outcome_COMMIT {
			t.Fatalf("no commit: %v, %v", resp, err)
		}
	}

	var pauses []time.Duration
	splitVotes := 0
	for i := range *kills {
		c.CatchUp() // with equal logs, either follower can win
		leader := c.MustLead()
		late := c.Follower()
		before := term()

		must(t, late.Pause())
		killed := time.Now()
		c.Kill(leader.Process)
		<-time.After(time.Duration(15+i%16) * time.Millisecond)
		must(t, late.Resume())
		commit()
		pauses = append(pauses, time.Since(killed).Round(time.Millisecond))

		if elections := term() - before; elections != 1 {
			splitVotes++
			t.Errorf("kill %d took %d elections and %v", i+1, elections, pauses[i])
		}
		c.Restart(leader.Process)
	}

	slices.Sort(pauses)
	t.Logf("%d split votes in %d kills; median pause %v, worst %v", splitVotes, *kills, pauses[len(pauses)/2], slices.Max(pauses))
}
