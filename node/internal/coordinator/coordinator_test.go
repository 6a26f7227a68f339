package coordinator

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator/transactions"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/replica"
)

// newTestCoordinator returns a Coordinator whose replica leads, and whose participant p is down.
func newTestCoordinator(t *testing.T) (*Coordinator, cluster.Leadership) {
	r, won := replica.Lead(t)
	replica.Register(t, r, &fsmpb.RegisterParticipant{Name: "p", Endpoints: []string{"p:1"}, Kind: "kv", Incarnation: "1"})
	limits := transactions.Limits{InFlight: 100, InFlightBytes: 100, Active: 100, ActiveAtOne: 100, Undelivered: 100, Branches: 1}
	return New(Deps{
		Config:  Config{Limits: limits, RetryMin: time.Hour, RetryMax: time.Hour},
		Replica: r, Metrics: prometheus.NewRegistry(), Log: hclog.NewNullLogger(),
		Dial:       func(string, auth.Identity) (*rpc.Conn, error) { return nil, errors.New("dial failed") },
		DiskLow:    func() bool { return false },
		Leading:    func(bool) {},
		NodeAlerts: func() []*pb.Alert { return nil },
		Notify:     func(context.Context, func() []*pb.Alert) {},
	}), won
}

// leadDuring runs one Leadership, and ends it when f returns. The replica goes on leading.
func (c *Coordinator) leadDuring(won cluster.Leadership, f func(*Leadership)) {
	ctx, end := context.WithCancel(context.Background())
	defer end()
	c.Leading = func(leading bool) {
		if leading {
			f(c.Leadership())
			end()
		}
	}
	c.Lead(ctx, won)
}

// An attempt may have reached a participant although its Begin is in no log, so only the process remembers it (P3).
func TestSecondLeadershipOfATermContinuesItsAttempts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, won := newTestCoordinator(t)
		allocate := func() (sequence uint64) {
			c.leadDuring(won, func(l *Leadership) { sequence = l.State.Attempts.Allocate().Sequence })
			return sequence
		}

		first := allocate()
		won.Continued = true
		if second := allocate(); second != first+1 {
			t.Errorf("attempt %d follows attempt %d in the same term", second, first)
		}

		won.Term++
		won.Continued = false
		if next := allocate(); next != 1 {
			t.Errorf("the next term begins with attempt %d", next)
		}
	})
}

// A request may still hold a Leadership that has ended, while the log already takes the commands of the next one. That
// one would neither drive the transaction nor know that its attempt is used.
func TestEndedLeadershipBeginsNoTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, won := newTestCoordinator(t)
		var ended *Leadership
		c.leadDuring(won, func(l *Leadership) { ended = l })

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := ended.Transactions.Submit(ctx, &pb.SubmitRequest{Id: new("t"), Branches: []*pb.Branch{{Participant: "p"}}})
		if rec := ended.State.Record("t"); rpc.ReasonOf(err) != rpc.ReasonNotLeader || rec != nil {
			t.Errorf("got the error %v, and the record %+v", err, rec)
		}
	})
}

// A leadership ends only after the claim that starts the next generation is applied. In between, it must accept no
// participant, because it would compare the fence with a generation that is over (P14).
func TestNoFenceIsAcceptedAfterTheGenerationHasEnded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, won := newTestCoordinator(t)
		c.leadDuring(won, func(l *Leadership) {
			fence := &pb.DescribeResponse{Name: "p", ClusterId: l.State.ClusterID, Generation: 1}
			if err := l.History.Compare("p", fence); err != nil {
				t.Errorf("before the claim: %v", err)
			}

			claim := &fsmpb.Claim{Participant: "other", Description: "more", Generation: 1}
			replica.Apply(t, c.Replica, &fsmpb.Command{Kind: &fsmpb.Command_Claim{Claim: claim}})
			if err := l.History.Compare("p", fence); rpc.ReasonOf(err) != rpc.ReasonNotLeader {
				t.Errorf("after the claim: %v", err)
			}
		})
	})
}
