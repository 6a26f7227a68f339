package explain

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Census lists the prepared transactions in one participant's database.
type Census struct {
	Participant string
	Found       *pb.CensusResponse // nil without a database
	Open        []*pb.OpenBranch
	Err         error
}

// CollectCensus queries the named participants or, if names is empty, all that have a database or open branches.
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
		open, openErr := c.ListOpen(try, name)
		found, err := c.Census(try, name)
		if err == nil || rpc.ReasonOf(err) == rpc.ReasonUnimplemented {
			err = openErr
		}
		if found != nil && rpc.ReasonOf(err) == rpc.ReasonUnimplemented {
			err = nil
		}
		list[i] = Census{name, found, open, err}
	})
	return slices.DeleteFunc(list, func(one Census) bool {
		return all && one.Found == nil && len(one.Open) == 0 && (one.Err == nil || rpc.ReasonOf(one.Err) == rpc.ReasonUnimplemented)
	}), nil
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
