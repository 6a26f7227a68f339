package inprocess

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// stalledDB applies no decision until open is closed. It counts the decisions by id.
type stalledDB struct {
	*appdb.DB
	open chan struct{}

	mu        sync.Mutex
	decisions map[string]int
}

func (db *stalledDB) SettleApplications(ctx context.Context, decisions []agent.ApplicationDecision) ([]resource.Settlement, error) {
	<-db.open
	db.mu.Lock()
	defer db.mu.Unlock()
	for _, d := range decisions {
		db.decisions[d.ID]++
	}
	return db.DB.SettleApplications(ctx, decisions)
}

func (db *stalledDB) got(id string) int {
	db.mu.Lock()
	defer db.mu.Unlock()
	return db.decisions[id]
}

// A caller that releases invented branches of a slow agent fills only its share of the leader's queue.
func TestShareOfReleasedBranches(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		const limit = 1024
		env := newEnv(t, options{node: func(c *node.Config) { c.CallTimeout = time.Minute }})
		db := &stalledDB{DB: appdb.New("bank"), open: make(chan struct{}), decisions: map[string]int{}}
		env.addParticipant("bank", func(c *agent.Config) { c.ResourceManager = db })
		resume := sync.OnceFunc(func() { close(db.open) })
		defer resume()
		release := func(caller pb.CoordinatorClient, id string) {
			req := &pb.ReleaseRequest{Id: id, Run: "run00001"}
			forged := env.forgeReceipt("bank", id, "run00001")
			for i := range fsm.MaxBranches {
				req.Receipts = append(req.Receipts, fmt.Sprintf("%s%02x", forged[:len(forged)-2], i))
			}
			env.waitUntil(id+" is released", func() bool {
				_, err := caller.Release(env.ctx(), req)
				return err == nil
			})
		}
		greedy, modest := env.tenant("greedy", 0), env.tenant("modest", 0)
		for range 3 * limit / fsm.MaxBranches {
			release(greedy, "greedy-1")
		}
		release(modest, "modest-1")
		resume()
		env.waitUntil("rollbacks of the other caller arrive", func() bool { return db.got("modest-1") > 0 })
		if n := db.got("greedy-1"); n >= limit {
			t.Errorf("%d rollbacks of one caller have waited", n)
		}
		env.waitUntil("the share is free again", func() bool {
			release(greedy, "greedy-2")
			return db.got("greedy-2") > 0
		})
	})
}
