package sim

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// A transaction that waits for a participant holds no lock at a healthy one, under the leader that found it down and
// under the next one. It commits when the participant is back.
func TestHealthyParticipantStaysFree(t *testing.T) {
	t.Parallel()
	for name, closes := range map[string]bool{"killed": true, "silent": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := defaultProfile()
			p.clients = 0
			p.callFaultRate = 0
			simulate(t, 1, p, func(sim *simulation, _ *load) {
				submit := func(id string, wait pb.Wait, budget time.Duration, hosts ...string) {
					req := &pb.SubmitRequest{Id: &id, Wait: wait, Timeout: durationpb.New(budget)}
					for _, host := range hosts {
						req.Branches = append(req.Branches, cluster.Branch(host, `{"op":"add","key":"hot","delta":1}`))
					}
					if r, err := sim.client.Submit(sim.within(budget), req); r.GetOutcome() != pb.Outcome_COMMIT {
						sim.fail("%s: %v, %v", id, r, err)
					}
				}
				down := sim.processes["p2"]
				down.crash(closes)
				sim.mustPoll(time.Minute, "the leader finds p2 down", func() bool {
					list, err := sim.client.ListParticipants(sim.within(time.Second))
					return err == nil && !list[1].GetReachable()
				})
				committed := make(chan struct{})
				go func() {
					defer close(committed)
					submit("waits", pb.Wait_DECIDED, 25*time.Second, "p1", "p2")
				}()
				time.Sleep(time.Second) // paces, in virtual time: it has sent its Prepares
				submit("beside", pb.Wait_COMPLETED, 2*time.Second, "p1")
				sim.failover(true)
				time.Sleep(2 * time.Second) // paces, in virtual time: the new leader has resumed it and probed p2
				submit("after-failover", pb.Wait_COMPLETED, 2*time.Second, "p1")
				sim.check(down.start())
				<-committed
				sim.awaitQuiescence()
			})
		})
	}
}
