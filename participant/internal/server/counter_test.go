package server_test

import (
	"context"
	"crypto/rand"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// counter is a complete resource manager that keeps counts by key. A payload is "add KEY", or "refuse KEY" to
// vote ABORTED. Like every resource manager, it changes data, locks and journal entry in one atomic write.
type counter struct {
	mu    sync.Mutex // guards disk and fault
	disk  *disk
	fault fault
}

// disk is the durable state. It survives a crash of the counter.
type disk struct {
	identity resource.Identity
	records  map[string]record // by id
	counts   map[string]int64  // committed, by key
	locks    map[string]string // by key: the id whose branch holds it
}

// record is the stored state of one transaction id.
type record struct {
	entry resource.JournalEntry
	key   string // the key that the held branch increments
}

// fault crashes a counter at a chosen write. All later calls fail.
type fault struct {
	left  int // writes until the crash; 0 for never
	after bool
	dead  bool
}

var errDead = errors.New("the counter is dead")

func newDisk() *disk {
	return &disk{resource.Identity{Kind: "counter", Incarnation: rand.Text()}, map[string]record{}, map[string]int64{}, map[string]string{}}
}

// write applies the changes of f atomically. If f returns false, it must have changed nothing.
func (c *counter) write(f func(d *disk) (changed bool)) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.disk
	if c.fault.left == 1 && !c.fault.after { // the crash loses this write
		d = &disk{d.identity, maps.Clone(d.records), maps.Clone(d.counts), maps.Clone(d.locks)}
	}
	if !c.fault.dead && f(d) && c.fault.left > 0 {
		c.fault.left--
		c.fault.dead = c.fault.left == 0
	}
	if c.fault.dead {
		return errDead
	}
	return nil
}

func (c *counter) read(f func(d *disk)) error {
	return c.write(func(d *disk) bool { f(d); return false })
}

func (c *counter) crashAtWrite(n int, after bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.fault.dead {
		c.fault = fault{left: n, after: after}
	}
}

func (c *counter) kill() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.fault.dead = true
}

// count returns a committed count, even after a crash.
func (c *counter) count(key string) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.disk.counts[key]
}

func (c *counter) Name() string { return "p" }

func (c *counter) Identity(context.Context) (id resource.Identity, err error) {
	err = c.read(func(d *disk) { id = d.identity })
	return id, err
}

func (c *counter) Bind(_ context.Context, b resource.Binding) error {
	return c.write(func(d *disk) bool {
		d.identity.Binding = b
		return true
	})
}

func (c *counter) Prepare(_ context.Context, w resource.Work) (vote resource.Vote, err error) {
	err = c.write(func(d *disk) bool {
		r := d.records[w.ID]
		v := r.entry.OnPrepare(w.Ref, d.identity.Binding.Floor)
		if v.Step != resource.Execute {
			vote = v.Vote()
		} else if r.key, vote = d.execute(w); vote.Kind == pb.Vote_VOTE_PREPARED {
			v.Entry = v.Entry.Hold(w, vote.Result)
			v.MustSave = true
		}
		if v.MustSave {
			d.store(w.ID, record{v.Entry, r.key})
		}
		return v.MustSave
	})
	return vote, err
}

// execute locks the key and checks the condition; the count changes at the commit.
func (d *disk) execute(w resource.Work) (key string, _ resource.Vote) {
	op, key, ok := strings.Cut(string(w.Payload), " ")
	switch {
	case !ok || op != "add" && op != "refuse":
		return "", resource.Aborted(pb.Reason_INVALID, "want add KEY or refuse KEY")
	case op == "refuse":
		return "", resource.Aborted(pb.Reason_CONDITION, key+" is refused")
	case d.locks[key] != "":
		return "", resource.Aborted(pb.Reason_CONFLICT, key+" is locked")
	}
	d.locks[key] = w.ID
	return key, resource.Prepared([]byte("1"))
}

// store saves the record of id, or deletes it if its entry is empty.
func (d *disk) store(id string, r record) {
	d.records[id] = r
	if r.entry.IsZero() {
		delete(d.records, id)
	}
}

func (c *counter) Commit(_ context.Context, ref resource.Ref) (resource.Settlement, error) {
	return c.settle(ref, resource.JournalEntry.OnCommit, 1)
}

func (c *counter) Rollback(_ context.Context, ref resource.Ref) (resource.Settlement, error) {
	return c.settle(ref, resource.JournalEntry.OnRollback, 0)
}

func (c *counter) settle(ref resource.Ref, verdict func(resource.JournalEntry, resource.Ref) resource.SettleVerdict, add int64,
) (st resource.Settlement, err error) {
	err = c.write(func(d *disk) bool {
		r := d.records[ref.ID]
		v := verdict(r.entry, ref)
		st = resource.Settlement{Settled: v.Settled, Message: v.Message}
		if v.Step == resource.Apply {
			d.counts[r.key] += add
			delete(d.locks, r.key)
		}
		if v.Step != resource.Apply && v.Step != resource.Tombstone {
			return false
		}
		d.store(ref.ID, record{entry: v.Entry})
		return true
	})
	return st, err
}

func (c *counter) Held(context.Context) (held []resource.PreparedBranch, err error) {
	err = c.read(func(d *disk) {
		for id, r := range d.records {
			if h := r.entry.Held; h != nil {
				held = append(held, h.Branch(id, time.Time{}))
			}
		}
	})
	return held, err
}

func (c *counter) Finished(_ context.Context, limit int) (refs []resource.Ref, err error) {
	err = c.read(func(d *disk) {
		for _, id := range slices.Sorted(maps.Keys(d.records)) {
			refs = append(refs, d.records[id].entry.Finished()...)
		}
	})
	return refs[:min(limit, len(refs))], err
}

func (c *counter) Forget(_ context.Context, floor rpc.Attempt, refs []resource.Ref) error {
	return c.write(func(d *disk) bool {
		for _, ref := range refs {
			r := d.records[ref.ID]
			r.entry = r.entry.Forget(floor, []resource.Ref{ref})
			d.store(ref.ID, r)
		}
		d.identity.Binding.Floor = floor
		return true
	})
}

// edit changes the record of an id in a write of its own.
func (c *counter) edit(id string, f func(d *disk, r *record)) error {
	return c.write(func(d *disk) bool {
		r := d.records[id]
		f(d, &r)
		d.store(id, r)
		return true
	})
}

// entry returns the journal entry of id, or the zero entry after a crash.
func (c *counter) entry(id string) (e resource.JournalEntry) {
	_ = c.read(func(d *disk) { e = d.records[id].entry })
	return e
}

// counterHarness returns a conformance harness for a counter. After each start, hook may replace its methods.
func counterHarness(hook func(c *counter, h *hooked)) conformance.Harness {
	c := &counter{disk: newDisk()}
	return conformance.Harness{
		Seed: seed.Value,
		Open: func(context.Context) (resource.Manager, error) {
			c = &counter{disk: c.disk}
			h := newHooked(c)
			hook(c, h)
			return h, nil
		},
		Crash:        func() error { c.kill(); return nil },
		Work:         func(key string) []byte { return []byte("add " + key) },
		Refused:      func(key string) []byte { return []byte("refuse " + key) },
		Effect:       func(_ context.Context, key string) (int64, error) { return c.count(key), nil },
		CrashAtWrite: func(n int, after bool) { c.crashAtWrite(n, after) },
		Exclusive:    true,
	}
}

func TestConformance(t *testing.T) {
	conformance.Test(t, counterHarness(func(*counter, *hooked) {}))
}
