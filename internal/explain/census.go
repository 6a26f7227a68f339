package explain

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Census lists the prepared branches of one participant and, if it has a database, the other prepared transactions there.
type Census struct {
	Participant string
	Database    bool
	Found       *pb.CensusResponse // nil without a database and without prepared branches
	Err         error
}

// CollectCensus queries the named participants or, if names is empty, all that have a database or branches.
func CollectCensus(ctx context.Context, c *client.Client, names []string) ([]Census, error) {
	all := len(names) == 0
	if all {
		registry, err := c.ListParticipants(ctx)
		if err != nil {
			return nil, err
		}
		for _, p := range registry {
			if p.GetState() != "removed" {
				names = append(names, p.GetName())
			}
		}
	}
	list := make([]Census, len(names))
	Concurrently(names, func(i int, name string) {
		try, cancel := context.WithTimeout(ctx, ParticipantTimeout)
		defer cancel()
		prepared, listErr := c.ListPrepared(try, name)
		found, err := c.Census(try, name)
		if rpc.ReasonOf(err) == rpc.ReasonUnimplemented {
			err = nil
		}
		list[i] = Census{Participant: name, Database: found != nil, Found: found, Err: cmp.Or(err, listErr)}
		list[i].addPrepared(prepared)
	})
	return slices.DeleteFunc(list, func(one Census) bool {
		return all && one.Found == nil && one.Err == nil
	}), nil
}

// addPrepared marks the branches that wait for an operator, and adds those that no database has listed.
func (c *Census) addPrepared(branches []*pb.PreparedBranch) {
	type key struct{ id, run string }
	listed := map[key][]*pb.PreparedTransaction{} // a run may have several branches in one database
	for _, p := range c.Found.GetPrepared() {
		k := key{p.GetId(), p.GetRun()}
		listed[k] = append(listed[k], p)
	}
	for _, b := range branches {
		ref := b.GetBranch()
		application, _ := receipt.ParseBranch(b.GetApplication())
		if k := (key{ref.GetId(), application.Run}); len(listed[k]) > 0 {
			listed[k][0].NeedsOperator = b.GetNeedsOperator()
			listed[k][0].AgeSeconds = max(listed[k][0].GetAgeSeconds(), b.GetAgeSeconds()) // MySQL's counts from its first listing
			listed[k] = listed[k][1:]
		} else if !c.Database || b.GetNeedsOperator() { // a database has the newer list, but limits its length
			c.Found = cmp.Or(c.Found, &pb.CensusResponse{})
			c.Found.Prepared = append(c.Found.Prepared, &pb.PreparedTransaction{
				Owner: pb.PreparedTransaction_OURS, Id: ref.GetId(), Attempt: ref.GetAttempt(), AgeSeconds: b.GetAgeSeconds(), NeedsOperator: b.GetNeedsOperator(),
				Name: application.Name, Run: application.Run,
			})
		}
	}
}

// Orphan is a pb.Orphan at a participant.
type Orphan struct {
	ID          string     `json:"id"`
	Participant string     `json:"participant"`
	Seconds     float64    `json:"seconds"` // for how long it is or was prepared
	Timeout     float64    `json:"timeout_seconds"`
	RolledBack  *time.Time `json:"rolled_back,omitempty"` // by this machine's clock; nil while it is prepared
}

// Orphans returns the orphans of the SQL databases whose agents answer within a second: first those that are prepared,
// then the latest rollbacks.
func Orphans(ctx context.Context, c *client.Client) ([]Orphan, error) {
	registry, err := c.ListParticipants(ctx)
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	found := make([][]Orphan, len(registry))
	Concurrently(registry, func(i int, p *pb.ParticipantInfo) {
		if !p.GetReachable() || !slices.Contains([]string{"postgres", "mysql", "mariadb"}, p.GetKind()) {
			return
		}
		d, _ := c.DescribeParticipant(ctx, p.GetName())
		for _, o := range d.GetOrphans() {
			one := Orphan{ID: o.GetId(), Participant: p.GetName(), Seconds: o.GetPreparedSeconds(), Timeout: o.GetTimeoutSeconds()}
			if o.RolledBackSeconds != nil {
				one.RolledBack = new(time.Now().Add(-time.Duration(o.GetRolledBackSeconds() * float64(time.Second))))
			}
			found[i] = append(found[i], one)
		}
	})
	list := slices.Concat(found...)
	now := new(time.Now())
	slices.SortStableFunc(list, func(a, b Orphan) int { return cmp.Or(b.RolledBack, now).Compare(*cmp.Or(a.RolledBack, now)) })
	return list, err
}

// ParticipantTimeout bounds the queries to one participant, so that it cannot hold up the others' results.
const ParticipantTimeout = 3 * time.Second

// Concurrently calls f for each item in its own goroutine and waits for all calls.
func Concurrently[T any](items []T, f func(int, T)) {
	var calls sync.WaitGroup
	for i, item := range items {
		calls.Go(func() { f(i, item) })
	}
	calls.Wait()
}
