package participant_test

import (
	"context"
	"flag"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/certs"
)

func TestMain(m *testing.M) {
	flag.Parse()
	remove := certs.Setup()
	goleak.VerifyTestMain(m, goleak.Cleanup(func(status int) {
		remove()
		os.Exit(status)
	}))
}

// hookedCounter is a counter whose Prepare, Commit and Rollback can be replaced.
type hookedCounter struct {
	*counter
	mu       sync.Mutex // serialises the hooks, so that they add no races
	prepare  func(ctx context.Context, w participant.Work) (participant.Vote, error)
	commit   settleFunc
	rollback settleFunc
}

type settleFunc = func(ctx context.Context, ref participant.Ref) (participant.Settlement, error)

func (b *hookedCounter) Prepare(ctx context.Context, w participant.Work) (participant.Vote, error) {
	if b.prepare == nil {
		return b.counter.Prepare(ctx, w)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.prepare(ctx, w)
}

func (b *hookedCounter) Commit(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
	return b.settle(ctx, ref, b.commit, b.counter.Commit)
}

func (b *hookedCounter) Rollback(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
	return b.settle(ctx, ref, b.rollback, b.counter.Rollback)
}

func (b *hookedCounter) settle(ctx context.Context, ref participant.Ref, defect, correct settleFunc) (participant.Settlement, error) {
	if defect == nil {
		return correct(ctx, ref)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return defect(ctx, ref)
}

type seededDefect struct {
	name   string
	checks string // comma-separated patterns of the checks that must fail
	wrap   func(c *counter) participant.ResourceManager
}

// seededDefects covers the defects that only a Harness can detect, and one of each other kind. test/python
// seeds more into a participant process.
var seededDefects = []seededDefect{
	{"forgets tombstones", "tombstone,rollback/,crash/,schedule", func(c *counter) participant.ResourceManager {
		return &hookedCounter{counter: c, rollback: func(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
			if e := c.entry(ref.ID); e.Held == nil && len(e.Committed) == 0 {
				return participant.Done, nil
			}
			return c.Rollback(ctx, ref)
		}}
	}},
	{"votes before it is durable", "crash/vote,crash/around,crash/takeover,schedule", func(c *counter) participant.ResourceManager {
		late := make(map[string]participant.Work)
		flush := func(ctx context.Context, ref participant.Ref) {
			if w, ok := late[ref.ID]; ok && w.Ref == ref {
				delete(late, ref.ID)
				_, _ = c.Prepare(ctx, w) // the next call returns the same error
			}
		}
		return &hookedCounter{
			counter: c,
			prepare: func(_ context.Context, w participant.Work) (participant.Vote, error) {
				if !strings.HasPrefix(string(w.Payload), "add") {
					return participant.Aborted(pb.Reason_CONDITION, ""), nil
				}
				late[w.ID] = w
				return participant.Prepared(nil), nil
			},
			commit: func(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
				flush(ctx, ref)
				return c.Commit(ctx, ref)
			},
			rollback: func(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
				flush(ctx, ref)
				return c.Rollback(ctx, ref)
			},
		}
	}},
	{"commits in two writes", "crash/around", func(c *counter) participant.ResourceManager {
		return &hookedCounter{counter: c, commit: func(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
			v := c.entry(ref.ID).OnCommit(ref)
			if v.Step != participant.Apply {
				return c.Commit(ctx, ref)
			}
			if err := c.edit(ref.ID, func(d *disk, r *record) { d.counts[r.key]++ }); err != nil {
				return participant.Settlement{}, err
			}
			return participant.Done, c.edit(ref.ID, func(d *disk, r *record) {
				delete(d.locks, r.key)
				r.entry = v.Entry
			})
		}}
	}},
	{"takes over in memory only", "takes over,crash/,schedule", func(c *counter) participant.ResourceManager {
		taken := make(map[participant.Ref]participant.Ref) // newer attempt → stored attempt
		real := func(ref participant.Ref) participant.Ref {
			if old, ok := taken[ref]; ok {
				return old
			}
			return ref
		}
		return &hookedCounter{
			counter: c,
			prepare: func(ctx context.Context, w participant.Work) (participant.Vote, error) {
				e := c.entry(w.ID)
				if v := e.OnPrepare(w.Ref, rpc.Attempt{}); v.Step == participant.TakeOver {
					taken[w.Ref] = participant.Ref{ID: w.ID, Attempt: e.Held.Attempt, Digest: e.Held.Digest}
					return participant.Prepared(e.Held.Result), nil
				}
				return c.Prepare(ctx, w)
			},
			commit: func(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
				return c.Commit(ctx, real(ref))
			},
		}
	}},
	{"acknowledges a rollback while another attempt is held", "attempt/,schedule", func(c *counter) participant.ResourceManager {
		return &hookedCounter{counter: c, rollback: func(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
			st, err := c.Rollback(ctx, ref)
			if err == nil && st.Settled == pb.Settled_SETTLED_UNSPECIFIED {
				st = participant.Done
			}
			return st, err
		}}
	}},
	{"prepares an older attempt", "attempt/older,late prepare,schedule", func(c *counter) participant.ResourceManager {
		return &hookedCounter{counter: c, prepare: func(ctx context.Context, w participant.Work) (participant.Vote, error) {
			v, err := c.Prepare(ctx, w)
			if err == nil && v.Code == pb.Reason_SUPERSEDED {
				return participant.Prepared(nil), nil
			}
			return v, err
		}}
	}},
}

// Every seeded defect fails at least one conformance check of each listed group.
func TestSuiteFindsDefects(t *testing.T) {
	for _, d := range seededDefects {
		t.Run(d.name, func(t *testing.T) {
			for group := range strings.SplitSeq(d.checks, ",") {
				h := counterHarness(d.wrap)
				r, err := conformance.Run(t.Context(), conformance.Config{Harness: &h, Only: regexp.MustCompile(group), Patience: time.Second})
				if err != nil {
					t.Fatal(err)
				}
				if r.Failed == 0 {
					t.Errorf("no check of %q has failed: %+v", group, r.Checks)
				}
			}
		})
	}
}
