package sdk

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"

	"github.com/concordat-tx/concordat/rpc/pb"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/certs"
)

// nameStats runs transactions under one name, and checks what 'concordat tx stats' shows for them. Each has a caller of
// its own with that name, because the leader tracks only so many names for each caller.
type nameStats struct {
	c      *C
	name   string
	client Client
	want   struct{ commits, rollbacks, faults uint64 }
}

func newNameStats(c *C) *nameStats {
	c.Helper()
	caller := Identity
	caller.Name = fmt.Sprint("stats-", statsCallers.Add(1))
	_, err := c.System.Client.SetGrant(c.Context(), &pb.Grant{Identity: caller.String(), Participants: []string{"*"}})
	c.Must(err)

	credentials := filepath.Join(c.System.Dir, caller.Name+".pem")
	c.Must(os.WriteFile(credentials, certs.For(caller).PEM(), 0o600))
	return &nameStats{c: c, name: caller.Name, client: Client{Nodes: c.System.URLs(), Credentials: credentials}}
}

var statsCallers atomic.Int64

func (k *nameStats) with(transaction Step) Step {
	return transaction.With("name", k.name).With("client", k.client)
}

// declines runs a transaction that fails, which must count as the application's choice.
func (k *nameStats) declines(steps ...Step) {
	k.c.Helper()
	k.c.Script(k.with(Transaction(steps...))).Fails(Any)
	k.want.rollbacks++
	k.check("")
}

// breaks runs a transaction that fails, which must count as a fault. All faults of the name must have the same cause.
func (k *nameStats) breaks(cause string, steps ...Step) *pb.NameStatistics {
	k.c.Helper()
	k.c.Script(k.with(Transaction(steps...))).Fails(Any)
	k.want.faults++
	return k.check(cause)
}

// check waits until the leader has counted all transactions, and asserts their results and, if given, the cause.
func (k *nameStats) check(cause string) (got *pb.NameStatistics) {
	k.c.Helper()
	want := k.want
	k.c.Eventually("the leader has counted the transactions", func() bool {
		all, _ := k.c.System.Client.NameStatistics(k.c.Context())
		if i := slices.IndexFunc(all.GetNames(), func(n *pb.NameStatistics) bool { return n.GetName() == k.name }); i >= 0 {
			got = all.GetNames()[i]
		}
		return got.GetCommits()+got.GetRollbacks()+got.GetFaults() >= want.commits+want.rollbacks+want.faults
	})

	isRight := got.GetCommits() == want.commits && got.GetRollbacks() == want.rollbacks && got.GetFaults() == want.faults
	if !isRight || cause != "" && got.GetCause() != cause {
		k.c.Fatalf("want %+v and the cause %q, got %v", want, cause, got)
	}
	return got
}
