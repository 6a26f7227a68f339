package demo

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// invariant is a rule that must hold for the data of all participants together.
type invariant struct {
	rule       string
	violations []string
}

// check waits until all transactions have finished, then checks the invariants. results must hold the results
// of all loads so far, and no load may be running.
func (c *cluster) check(ctx context.Context, results []result) ([]invariant, error) {
	leader, err := c.nodes.AwaitLeader(ctx)
	if err != nil {
		return nil, err
	}
	var open uint64
	err = localcluster.Poll(ctx, func() bool {
		st, err := c.client.Status(ctx, leader.RPC)
		open = st.GetPreparing() + st.GetDeciding()
		return err == nil && open == 0
	})
	if err != nil {
		return nil, fmt.Errorf("%d transactions are not finished: %w", open, err)
	}
	data, err := c.readStores(ctx, nil)
	if err != nil {
		return nil, err
	}
	hashes, err := c.nodes.StateHashes(ctx)
	if err != nil {
		return nil, err
	}
	return []invariant{checkAtomicity(data), checkBalances(data, initialBalances), checkOutcomes(data, results), checkReplicas(hashes)}, nil
}

// readStores returns the data of each participant. See store.read for ids.
func (c *cluster) readStores(ctx context.Context, ids []string) (map[string]*contents, error) {
	data := map[string]*contents{}
	for _, name := range participants {
		found, err := c.stores[name].read(ctx, ids)
		if err != nil {
			return nil, fmt.Errorf("read %s: %w", name, err)
		}
		data[name] = found
	}
	return data, nil
}

// checkAtomicity checks that each booking is at all participants.
func checkAtomicity(data map[string]*contents) invariant {
	all := map[string]string{}
	for _, name := range participants {
		maps.Copy(all, data[name].bookings)
	}
	v := invariant{rule: fmt.Sprintf("Each of the %d bookings is in seats, payments and profiles.", len(all))}
	for _, id := range slices.Sorted(maps.Keys(all)) {
		for _, name := range participants {
			if got := data[name].bookings[id]; got != all[id] {
				v.violations = append(v.violations, fmt.Sprintf("%s has %q for %s, another participant has %q", name, got, id, all[id]))
			}
		}
	}
	return v
}

// checkBalances checks that each balance equals its value before the bookings in data plus their changes.
func checkBalances(data map[string]*contents, before func(participant string) map[string]int64) invariant {
	v := invariant{rule: "Seats, money and trips add up: every balance matches the bookings."}
	for _, name := range participants {
		want := maps.Clone(before(name))
		for id, details := range data[name].bookings {
			var b booking
			if _, err := fmt.Sscanf(details, "%s %s %d", &b.customer, &b.flight, &b.price); err != nil {
				v.violations = append(v.violations, fmt.Sprintf("%s: %s: %q is not a customer, a flight and a price", name, id, details))
				continue
			}
			balance, amount := b.change(name)
			want[balance] += amount
		}
		got := data[name].balances
		for balance := range got {
			want[balance] += 0 // also check balances that should not exist
		}
		for _, balance := range slices.Sorted(maps.Keys(want)) {
			if got[balance] != want[balance] {
				v.violations = append(v.violations, fmt.Sprintf("%s: %s is %d instead of %d", name, balance, got[balance], want[balance]))
			}
		}
	}
	return v
}

// checkOutcomes checks the outcomes that clients received against the data.
func checkOutcomes(data map[string]*contents, results []result) invariant {
	v := invariant{rule: "Clients got the right outcomes: every committed booking is stored, and no aborted one."}
	for _, r := range results {
		details, stored := data[seats].bookings[r.id]
		switch {
		case r.outcome == pb.Outcome_COMMIT && details != r.details():
			v.violations = append(v.violations, r.id+" was committed but is missing")
		case r.outcome == pb.Outcome_ABORT && stored:
			v.violations = append(v.violations, r.id+" was aborted but is stored")
		case r.err != nil:
			v.violations = append(v.violations, fmt.Sprintf("%s has no outcome: %v", r.id, r.err))
		}
	}
	return v
}

// checkReplicas checks that all nodes have the same state.
func checkReplicas(hashes map[string]*pb.StateHashResponse) invariant {
	v := invariant{rule: fmt.Sprintf("The replicated state of all %d nodes is the same.", len(hashes))}
	nodes := map[string]string{} // by hash
	for name, h := range hashes {
		nodes[h.GetHash()] = name
	}
	if len(nodes) > 1 {
		v.violations = []string{fmt.Sprintf("%s differ", slices.Sorted(maps.Values(nodes)))}
	}
	return v
}
