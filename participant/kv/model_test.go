package kv

import (
	"cmp"
	"maps"
	"math/big"
	"slices"

	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/suite"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// model is a sequential reference implementation of the Store. Instead of blocking, it returns the branches
// that a call would wait for.
type model struct {
	data  map[string]kvop.Value
	ids   map[string]*suite.Model
	held  map[string]*modelBranch
	floor rpc.Attempt
}

// modelBranch is a prepared branch.
type modelBranch struct {
	ref      resource.Ref
	priority rpc.Attempt
	changes  map[string]*kvop.Value // nil: deleted
	locks    map[string]bool        // true: for writing
	result   string
}

// modelVote is either a vote or the branches that must settle first.
type modelVote struct {
	vote     pb.Vote
	code     pb.Reason_Code
	result   string
	waitsFor []string
}

func newModel() *model {
	return &model{data: map[string]kvop.Value{}, ids: map[string]*suite.Model{}, held: map[string]*modelBranch{}}
}

func (n *model) id(id string) *suite.Model {
	if n.ids[id] == nil {
		n.ids[id] = &suite.Model{}
	}
	n.ids[id].Floor = n.floor
	return n.ids[id]
}

func (n *model) prepare(w participant.Work, ops []kvop.Op) modelVote {
	before := *n.id(w.ID)
	vote, code := n.ids[w.ID].Prepare(w.Ref)
	if b := n.held[w.ID]; b != nil || vote != pb.Vote_VOTE_PREPARED {
		if vote != pb.Vote_VOTE_PREPARED {
			return modelVote{vote: vote, code: code}
		}
		if b.ref = w.Ref; b.ref.Attempt != before.Held.Attempt && w.Priority.Less(b.priority) { // taken over
			b.priority = w.Priority
		}
		return modelVote{vote: vote, result: b.result}
	}
	b := &modelBranch{ref: w.Ref, priority: w.Priority, changes: map[string]*kvop.Value{}, locks: map[string]bool{}}
	v := n.lock(b, ops)
	if v.code == 0 && len(v.waitsFor) == 0 {
		if v = n.run(b, ops); v.code == 0 {
			n.held[w.ID] = b
			return v
		}
	}
	*n.ids[w.ID] = before // nothing was done
	return v
}

// lock applies wait-die to the keys of b, in order (P12). It returns the zero vote if b gets all locks.
func (n *model) lock(b *modelBranch, ops []kvop.Op) modelVote {
	for _, op := range ops {
		b.locks[op.Key] = b.locks[op.Key] || op.Kind != kvop.Get && op.Kind != kvop.Check
	}
	for _, key := range slices.Sorted(maps.Keys(b.locks)) {
		var holders []string
		conflict := false
		dies := false
		for id, h := range n.held {
			if write, holds := h.locks[key]; holds {
				holders = append(holders, id)
				conflict = conflict || write || b.locks[key]
				dies = dies || !b.olderThan(h)
			}
		}
		if conflict && dies {
			return modelVote{vote: pb.Vote_VOTE_ABORTED, code: pb.Reason_CONFLICT}
		}
		if conflict {
			return modelVote{waitsFor: holders}
		}
	}
	return modelVote{}
}

func (b *modelBranch) olderThan(h *modelBranch) bool {
	return cmp.Or(b.priority.Compare(h.priority), b.ref.Attempt.Compare(h.ref.Attempt), cmp.Compare(b.ref.ID, h.ref.ID)) < 0
}

// run executes ops on a copy of the data.
func (n *model) run(b *modelBranch, ops []kvop.Op) modelVote {
	data := maps.Clone(n.data)
	var results []kvop.Result
	for _, op := range ops {
		old, exists := data[op.Key]
		ok := true
		switch op.Kind {
		case kvop.Get:
			results = append(results, kvop.Result{Key: op.Key, Exists: exists, Value: old})
			continue
		case kvop.Check:
			ok = op.Exists != nil && *op.Exists == exists || op.Equals != nil && exists && op.Equals.String() == old.String()
		case kvop.Put:
			data[op.Key] = op.Value
		case kvop.Delete:
			delete(data, op.Key)
		case kvop.Append:
			list, is := old.Elements()
			ok = is || !exists
			data[op.Key] = kvop.ListOf(append(list, op.Values...)...)
		case kvop.Add:
			var sum int64
			sum, ok = modelSum(old, exists, op)
			data[op.Key] = kvop.Number(sum)
		}
		if !ok {
			return modelVote{vote: pb.Vote_VOTE_ABORTED, code: pb.Reason_CONDITION}
		}
		if op.Kind == kvop.Check {
			continue
		}
		b.changes[op.Key] = nil
		if v, left := data[op.Key]; left {
			b.changes[op.Key] = &v
		}
	}
	b.result = string(kvop.EncodeResults(results))
	return modelVote{vote: pb.Vote_VOTE_PREPARED, result: b.result}
}

func modelSum(old kvop.Value, exists bool, op kvop.Op) (int64, bool) {
	number, is := old.Number()
	sum := new(big.Int).Add(big.NewInt(number), big.NewInt(op.Delta))
	within := sum.IsInt64() &&
		(op.Min == nil || sum.Cmp(big.NewInt(*op.Min)) >= 0) && (op.Max == nil || sum.Cmp(big.NewInt(*op.Max)) <= 0)
	return sum.Int64(), within && (is || !exists)
}

func (n *model) settle(r resource.Ref, commit bool) pb.Settled {
	m := n.id(r.ID)
	before := m.Held
	settle := m.Rollback
	if commit {
		settle = m.Commit
	}
	settled := settle(r)
	if before != nil && m.Held == nil {
		if commit {
			for key, v := range n.held[r.ID].changes {
				if v == nil {
					delete(n.data, key)
				} else {
					n.data[key] = *v
				}
			}
		}
		delete(n.held, r.ID)
	}
	return settled
}

func (n *model) forget(floor rpc.Attempt, refs []resource.Ref) {
	n.floor = resource.Newer(n.floor, floor)
	for id := range n.ids {
		n.id(id).Forget(floor, refs)
	}
}

func (n *model) finished() []resource.Ref {
	var refs []resource.Ref
	for _, m := range n.ids {
		refs = append(append(refs, m.Committed...), m.Refused...)
	}
	return refs
}

// writers returns the branches that hold one of keys exclusively.
func (n *model) writers(keys []string) []string {
	var ids []string
	for id, h := range n.held {
		if slices.ContainsFunc(keys, func(key string) bool { return h.locks[key] }) {
			ids = append(ids, id)
		}
	}
	return ids
}
