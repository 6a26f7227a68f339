package kv

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"maps"
	"math"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Few names make conflicts likely. Some are prefixes of others.
var (
	modelIDs  = []string{"a", "a.", "ab", "b"}
	modelKeys = []string{"k", "k/", "kk", "\x00"}
)

// modelChecker applies each operation to both a Store and the model, and compares the results.
type modelChecker struct {
	fs    vfs.FS
	store *kvStore
	model *model
	works map[resource.Ref]bool // every branch passed to Prepare
	last  uint64                // the newest attempt
}

func (p *modelChecker) open(t *rapid.T) {
	s, err := open(Options{Dir: testPath, Work: Operations, fs: p.fs, memTableBytes: smallMemTable, Fatal: func(err error) {
		if !errors.Is(err, errKilled) {
			t.Errorf("fatal: %v", err)
		}
	}})
	must(t, err)
	p.store = s
}

func drawValue(t *rapid.T) kvop.Value {
	scalars := []kvop.Value{kvop.Number(0), kvop.Number(-1), kvop.Number(math.MaxInt64), kvop.Text(""), kvop.Text("é\x00")}
	return rapid.SampledFrom(append(scalars, kvop.ListOf(), kvop.ListOf(scalars...))).Draw(t, "value")
}

func drawOp(t *rapid.T) kvop.Op {
	op := kvop.Op{Kind: kvop.Kind(rapid.IntRange(int(kvop.Get), int(kvop.Check)).Draw(t, "op")), Key: rapid.SampledFrom(modelKeys).Draw(t, "key")}
	switch op.Kind {
	case kvop.Put:
		op.Value = drawValue(t)
	case kvop.Append:
		op.Values = []kvop.Value{kvop.Number(rapid.Int64Range(-1, 1).Draw(t, "element")), kvop.Text("x")}
	case kvop.Add:
		op.Delta = rapid.SampledFrom([]int64{1, -1, 5, math.MaxInt64, math.MinInt64}).Draw(t, "delta")
		if bound := rapid.Int64Range(-3, 3).Draw(t, "bound"); rapid.Bool().Draw(t, "bounded") {
			op.Min = &bound
		} else if rapid.IntRange(0, 3).Draw(t, "at most") == 0 {
			op.Max = &bound
		}
	case kvop.Check:
		if yes := rapid.Bool().Draw(t, "exists"); rapid.Bool().Draw(t, "existence") {
			op.Exists = &yes
		} else {
			op.Equals = new(drawValue(t))
		}
	}
	return op
}

// drawRef usually returns a branch that was passed to Prepare, and sometimes an unknown one.
func (p *modelChecker) drawRef(t *rapid.T) resource.Ref {
	if len(p.works) > 0 && rapid.IntRange(0, 7).Draw(t, "known") > 0 {
		refs := slices.SortedFunc(maps.Keys(p.works), compareRefs)
		refs = slices.DeleteFunc(refs, func(r resource.Ref) bool {
			h := p.model.held[r.ID]
			return h != nil && h.ref != r && rapid.IntRange(0, 3).Draw(t, "not held") > 0
		})
		if len(refs) > 0 {
			return rapid.SampledFrom(refs).Draw(t, "branch")
		}
	}
	return resource.Ref{
		ID: rapid.SampledFrom(modelIDs).Draw(t, "id"), Attempt: attempt(rapid.Uint64Range(1, p.last+2).Draw(t, "attempt")),
		Digest: rpc.Digest{rapid.Byte().Draw(t, "digest")},
	}
}

func compareRefs(a, b resource.Ref) int {
	return cmp.Or(cmp.Compare(a.ID, b.ID), a.Attempt.Compare(b.Attempt), slices.Compare(a.Digest[:], b.Digest[:]))
}

// Under random requests, reads and crashes, every vote, result, settlement and value matches the model.
func TestStoreFollowsNaiveModel(t *testing.T) {
	if seed := flag.Lookup("rapid.seed").Value; testing.Short() && seed.String() == "0" { // a short run reaches all cases only with some seeds
		defer func() { _ = seed.Set("0") }()
		must(t, seed.Set("3"))
	}
	votes := map[string]int{}
	waits := 0
	rapid.Check(t, func(t *rapid.T) {
		p := &modelChecker{fs: vfs.NewMem(), model: newModel(), works: map[resource.Ref]bool{}}
		p.open(t)
		defer func() { must(t, p.store.Close()) }()
		t.Repeat(map[string]func(*rapid.T){
			"": p.check,
			"prepare": func(t *rapid.T) {
				v, waited := p.prepare(t, rapid.SliceOfN(rapid.Custom(drawOp), 1, 5).Draw(t, "ops"))
				votes[v.code.String()]++
				waits += waited
			},
			"settle": func(t *rapid.T) { p.settle(t, p.drawRef(t), rapid.Bool().Draw(t, "commit")) },
			"settle held": func(t *rapid.T) {
				if len(p.model.held) == 0 {
					t.Skip()
				}
				p.settleHeld(t, rapid.SampledFrom(slices.Sorted(maps.Keys(p.model.held))).Draw(t, "held"))
			},
			"read": p.read,
			"forget": func(t *rapid.T) {
				floor := attempt(rapid.Uint64Range(p.model.floor.Sequence, p.last/2+1).Draw(t, "floor"))
				if floor.Less(p.model.floor) {
					t.Skip()
				}
				refs := p.model.finished()
				slices.SortFunc(refs, compareRefs)
				refs = refs[:rapid.IntRange(0, len(refs)).Draw(t, "forgotten")]
				must(t, p.store.Forget(context.Background(), floor, refs))
				p.model.forget(floor, refs)
			},
			"crash": func(t *rapid.T) { _ = p.store.kill(); p.open(t) },
			"restart": func(t *rapid.T) {
				must(t, p.store.Close())
				p.open(t)
			},
		})
	})
	for _, code := range []pb.Reason_Code{0, pb.Reason_CONDITION, pb.Reason_CONFLICT, pb.Reason_SUPERSEDED, pb.Reason_MISMATCH} {
		if votes[code.String()] == 0 && !t.Failed() {
			t.Errorf("no vote was %s: %v", code, votes)
		}
	}
	if waits == 0 && !t.Failed() {
		t.Error("no branch waited")
	}
	t.Logf("votes by reason %v, %d of them waited", votes, waits)
}

// prepare sends a new, repeated or newer attempt. If it has to wait, prepare settles the blocking branches.
func (p *modelChecker) prepare(t *rapid.T, ops []kvop.Op) (modelVote, int) {
	payload := kvop.Encode(ops)
	w := participant.Work{Payload: payload}
	w.Ref = resource.Ref{ID: rapid.SampledFrom(modelIDs).Draw(t, "id"), Digest: fsm.DigestOf(payload)}
	h := p.model.held[w.ID]
	switch rapid.IntRange(0, 5).Draw(t, "attempt of") {
	case 0:
		w.Attempt = attempt(rapid.Uint64Range(1, p.last+1).Draw(t, "attempt"))
	case 1, 2:
		if h != nil {
			w.Ref = h.ref // the payload is ignored
			if rapid.Bool().Draw(t, "newer") {
				p.last++
				w.Attempt = attempt(p.last)
			}
			break
		}
		fallthrough
	default:
		p.last++
		w.Attempt = attempt(p.last)
	}
	p.last = max(p.last, w.Attempt.Sequence)
	w.Priority = attempt(rapid.Uint64Range(1, w.Attempt.Sequence).Draw(t, "priority"))
	p.works[w.Ref] = true
	want := p.model.prepare(w, ops)
	if len(want.waitsFor) == 0 {
		got, err := p.store.Prepare(context.Background(), w)
		p.compare(t, w, got, err, want)
		return want, 0
	}
	if rapid.IntRange(0, 3).Draw(t, "no time") == 0 {
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		got, err := p.store.Prepare(ctx, w)
		want = modelVote{vote: pb.Vote_VOTE_ABORTED, code: pb.Reason_TIMEOUT}
		p.compare(t, w, got, err, want)
		return want, 1
	}
	var got resource.Vote
	var err error
	var prepare sync.WaitGroup
	prepare.Go(func() { got, err = p.store.Prepare(context.Background(), w) })
	for len(want.waitsFor) > 0 {
		slices.Sort(want.waitsFor)
		for _, id := range want.waitsFor {
			p.settleHeld(t, id)
		}
		want = p.model.prepare(w, ops)
	}
	prepare.Wait()
	p.compare(t, w, got, err, want)
	return want, 1
}

func (p *modelChecker) compare(t *rapid.T, w participant.Work, got resource.Vote, err error, want modelVote) {
	if err != nil || got.Kind != want.vote || got.Code != want.code || string(got.Result) != want.result {
		t.Fatalf("prepare %v %s: %v %v %q %q, %v; want %v %v %q", w.Ref, w.Payload, got.Kind, got.Code, got.Message, got.Result, err, want.vote, want.code, want.result)
	}
}

func (p *modelChecker) settleHeld(t *rapid.T, id string) {
	p.settle(t, p.model.held[id].ref, rapid.Bool().Draw(t, "commit"))
}

func (p *modelChecker) settle(t *rapid.T, r resource.Ref, commit bool) {
	f := p.store.Rollback
	if commit {
		f = p.store.Commit
	}
	want := p.model.settle(r, commit)
	if got, err := f(context.Background(), r); err != nil || got.Settled != want {
		t.Fatalf("settle %v, commit %t: %v, %v; want %v", r, commit, got, err, want)
	}
}

// read checks that a read fails with LOCKED while a writer is prepared, and matches the model otherwise (P13).
func (p *modelChecker) read(t *rapid.T) {
	keys := rapid.SliceOfNDistinct(rapid.SampledFrom(modelKeys), 1, 3, rapid.ID).Draw(t, "keys")
	writers := p.model.writers(keys)
	ctx := context.Background()
	if len(writers) > 0 { // fail without waiting
		past, cancel := context.WithDeadline(ctx, time.Now())
		defer cancel()
		ctx = past
	}
	got, err := p.store.Read(ctx, &pb.ReadRequest{Keys: keys})
	if len(writers) > 0 {
		if e := rpc.FromError(err); e == nil || e.Reason != rpc.ReasonLocked || !slices.Contains(writers, e.Txn) {
			t.Fatalf("read %q: %v, %v; want it to wait for one of %q", keys, got, err, writers)
		}
		return
	}
	must(t, err)
	p.compareData(t, got)
}

func (p *modelChecker) compareData(t *rapid.T, got *pb.ReadResponse) {
	for _, item := range got.GetItems() {
		want, exists := p.model.data[item.GetKey()]
		if item.GetExists() != exists || exists && string(item.GetValueJson()) != want.String() {
			t.Fatalf("key %q is %s (%t), want %v (%t)", item.GetKey(), item.GetValueJson(), item.GetExists(), want, exists)
		}
	}
}

// check compares the complete state of the store with the model.
func (p *modelChecker) check(t *rapid.T) {
	ctx := context.Background()
	got, err := p.store.Read(ctx, &pb.ReadRequest{Keys: modelKeys, Stale: true})
	if err != nil || len(got.GetItems()) != len(modelKeys) {
		t.Fatalf("%v, %v", got, err)
	}
	p.compareData(t, got)
	held, err := p.store.Held(ctx)
	if err != nil || len(held) != len(p.model.held) {
		t.Fatalf("held %+v, %v; want %d", held, err, len(p.model.held))
	}
	locks := 0
	for _, h := range held {
		want := p.model.held[h.ID]
		if want == nil || want.ref != h.Ref || want.priority != h.Priority {
			t.Fatalf("held %+v, want %+v", h, want)
		}
		locks += len(want.locks)
	}
	if n := p.store.Locks(); n != locks {
		t.Fatalf("%d locks, want %d", n, locks)
	}
	finished, err := p.store.Finished(ctx, 1<<20)
	want := p.model.finished()
	slices.SortFunc(finished, compareRefs)
	slices.SortFunc(want, compareRefs)
	if err != nil || !slices.Equal(finished, want) {
		t.Fatalf("finished %v, %v; want %v", finished, err, want)
	}
}
