package server_test

import (
	"cmp"
	"context"
	"flag"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/participant/internal/suite"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

func TestMain(m *testing.M) {
	flag.Parse()
	ramdisk.Use()
	remove := certs.Setup()
	goleak.VerifyTestMain(m, goleak.Cleanup(func(status int) {
		remove()
		os.Exit(status)
	}))
}

// seededDefects covers the defects that only a Harness can detect, and one of each other kind.
var seededDefects = []struct {
	name   string
	checks string // comma-separated patterns of the checks that must fail
	seed   func(c *counter, h *hooked)
}{
	{"forgets tombstones", "tombstone,rollback/,crash/,schedule", func(c *counter, h *hooked) {
		h.rollback = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
			if e := c.entry(ref.ID); e.Held == nil && len(e.Committed) == 0 {
				return resource.Done, nil
			}
			return c.Rollback(ctx, ref)
		}
	}},
	{"votes before it is durable", "crash/vote,crash/around,crash/takeover,schedule", func(c *counter, h *hooked) {
		var late sync.Map // Work by Ref
		afterPrepare := func(settle settleFunc) settleFunc {
			return func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
				if w, ok := late.LoadAndDelete(ref); ok {
					_, _ = c.Prepare(ctx, w.(resource.Work)) // the next call returns the same error
				}
				return settle(ctx, ref)
			}
		}
		h.commit, h.rollback = afterPrepare(c.Commit), afterPrepare(c.Rollback)
		h.prepare = func(_ context.Context, w resource.Work) (resource.Vote, error) {
			late.Store(w.Ref, w)
			return resource.Prepared(nil), nil
		}
	}},
	{"commits in two writes", "crash/around", func(c *counter, h *hooked) {
		h.commit = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
			v := c.entry(ref.ID).OnCommit(ref)
			if v.Step != resource.Apply {
				return c.Commit(ctx, ref)
			}
			_ = c.edit(ref.ID, func(d *disk, r *record) { d.counts[r.key]++ }) // the next call returns the same error
			return resource.Done, c.edit(ref.ID, func(d *disk, r *record) {
				delete(d.locks, r.key)
				r.entry = v.Entry
			})
		}
	}},
	{"takes over in memory only", "takes over,crash/,schedule", func(c *counter, h *hooked) {
		var stored sync.Map // the stored Ref by the newer one
		h.prepare = func(ctx context.Context, w resource.Work) (resource.Vote, error) {
			e := c.entry(w.ID)
			if v := e.OnPrepare(w.Ref, rpc.Attempt{}); v.Step == resource.TakeOver {
				stored.Store(w.Ref, e.Held.Branch(w.ID, time.Time{}).Ref)
				return v.Vote(), nil
			}
			return c.Prepare(ctx, w)
		}
		h.commit = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
			if old, ok := stored.Load(ref); ok {
				ref = old.(resource.Ref)
			}
			return c.Commit(ctx, ref)
		}
	}},
	{"acknowledges a rollback while another attempt is held", "attempt/,schedule", func(c *counter, h *hooked) {
		h.rollback = func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
			st, err := c.Rollback(ctx, ref)
			st.Settled = cmp.Or(st.Settled, pb.Settled_SETTLED_DONE)
			return st, err
		}
	}},
	{"prepares an older attempt", "attempt/older,late prepare,schedule", func(c *counter, h *hooked) {
		h.prepare = func(ctx context.Context, w resource.Work) (resource.Vote, error) {
			v, err := c.Prepare(ctx, w)
			if v.Code == pb.Reason_SUPERSEDED {
				v = resource.Prepared(nil)
			}
			return v, err
		}
	}},
}

// Every seeded defect fails at least one conformance check of each listed group.
func TestSuiteFindsDefects(t *testing.T) {
	for _, d := range seededDefects {
		t.Run(d.name, func(t *testing.T) {
			for group := range strings.SplitSeq(d.checks, ",") {
				h := counterHarness(d.seed)
				h.Seed = 1 // some seeds miss a defect
				r, err := suite.Run(t.Context(), suite.Config{Harness: (*suite.Harness)(&h), Only: regexp.MustCompile(group), Patience: time.Second})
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
