package sim

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// If participants vote within 20 ms, each transaction of a single client needs one log entry: its Begin, and the
// Finish of an earlier transaction, share the entry of its Decide (P2).
func TestOneEntryPerTransaction(t *testing.T) {
	t.Parallel()
	const transactions = 20
	p := defaultProfile()
	p.nodeDisk = time.Millisecond
	p.participantDisk = time.Millisecond
	p.latency = 100 * time.Microsecond
	p.callFaultRate = 0
	p.clients = 0
	simulate(t, 1, p, func(sim *simulation, _ *load) {
		idleIndex := func() (index uint64) {
			time.Sleep(3 * time.Second) // paces the test, in virtual time: nodes announce themselves, and a Finish is logged
			sim.viewLeader(func(m *fsm.Machine) { index = m.Index() })
			return index
		}
		run := func(n int) {
			for i := range n {
				payload := fmt.Appendf(nil, `{"ops":[{"op":"add","key":"k%d","delta":1}]}`, i)
				r, err := sim.client.Submit(context.Background(), &pb.SubmitRequest{
					Branches: []*pb.Branch{{Participant: "p1", Payload: payload}, {Participant: "p2", Payload: payload}},
				})
				if r.GetOutcome() != pb.Outcome_COMMIT {
					sim.fail("transaction %d: %v, %v", i, r, err)
				}
			}
		}
		run(1) // opens the connections
		before := idleIndex()
		run(transactions)
		if entries := idleIndex() - before; entries != transactions+1 {
			sim.fail("%d transactions took %d entries; want one each, and one for the last Finish", transactions, entries)
		}
	})
}
