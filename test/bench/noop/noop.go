// Package noop is a participant without data, so that benchmarks measure the coordinator. It
// votes PREPARED immediately and remembers what the protocol requires in memory only. Its vote is
// not durable (P5): do not use it for anything else. It is not public: its API may change in any release.
package noop

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// Role is the first argument of a program that is to call Run.
const Role = "noop-participant"

// Run serves participants until ctx ends, as concordat agent does.
func Run(ctx context.Context, args []string) error {
	var names, listen, nodes, dir string
	flags := flag.NewFlagSet(Role, flag.ContinueOnError)
	flags.StringVar(&names, "name", "", "in the registry, a,b,…: as many participants, in this process")
	flags.StringVar(&listen, "listen", "", "where nodes are served, for each name")
	flags.StringVar(&nodes, "nodes", "", "addresses of the cluster")
	flags.StringVar(&dir, "dir", "", "where each participant keeps its identity")
	if err := flags.Parse(args); err != nil {
		return err
	}
	name, at := strings.Split(names, ","), strings.Split(listen, ",")
	if len(name) != len(at) {
		return fmt.Errorf("%d names and %d addresses", len(name), len(at))
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	errs := make([]error, len(name))
	var serving sync.WaitGroup
	for i := range name {
		serving.Go(func() {
			defer cancel()
			var m *manager
			if m, errs[i] = newManager(dir, name[i]); errs[i] != nil {
				return
			}
			errs[i] = agent.Serve(ctx, agent.Service{
				Config: agent.Config{Name: name[i], ResourceManager: m},
				Nodes:  strings.Split(nodes, ","), Listen: at[i], NoRegister: m.restarted,
			})
		})
	}
	serving.Wait()
	return errors.Join(errs...)
}

// manager is the resource manager.
type manager struct {
	name      string
	restarted bool   // it is registered already, at the same address
	file      string // keeps the identity, so that the cluster accepts the participant after a restart

	mu       sync.Mutex // guards the fields below
	identity resource.Identity
	entries  map[string]resource.JournalEntry // by id
}

func newManager(dir, name string) (*manager, error) {
	m := &manager{name: name, file: filepath.Join(dir, name+".identity"), entries: map[string]resource.JournalEntry{}}
	text, err := os.ReadFile(m.file)
	if m.restarted = err == nil && json.Unmarshal(text, &m.identity) == nil; !m.restarted {
		m.identity = resource.Identity{Kind: "noop", Incarnation: rand.Text()}
	}
	return m, m.save()
}

func (m *manager) Name() string { return m.name }

func (m *manager) Identity(context.Context) (resource.Identity, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.identity, nil
}

func (m *manager) Bind(_ context.Context, b resource.Binding) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.identity.Binding = b
	return m.save()
}

// save writes the identity. Caller holds mu.
func (m *manager) save() error {
	text, err := json.Marshal(m.identity)
	return errors.Join(err, os.WriteFile(m.file, text, 0o600))
}

func (m *manager) Prepare(_ context.Context, w resource.Work) (resource.Vote, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	e := m.entries[w.ID]
	v := e.OnPrepare(w.Ref, m.identity.Binding.Floor)
	switch {
	case v.Step == resource.Execute:
		m.store(w.ID, e.Hold(w, nil))
	case v.MustSave:
		m.store(w.ID, v.Entry)
	}
	if v.Step == resource.Reject {
		return resource.Aborted(v.Code, v.Reason), nil
	}
	return resource.Prepared(nil), nil
}

// store keeps an entry, unless there is nothing to keep. Caller holds mu.
func (m *manager) store(id string, e resource.JournalEntry) {
	if e.IsZero() {
		delete(m.entries, id)
	} else {
		m.entries[id] = e
	}
}

func (m *manager) Commit(_ context.Context, ref resource.Ref) (resource.Settlement, error) {
	return m.settle(ref, resource.JournalEntry.OnCommit), nil
}

func (m *manager) Rollback(_ context.Context, ref resource.Ref) (resource.Settlement, error) {
	return m.settle(ref, resource.JournalEntry.OnRollback), nil
}

func (m *manager) settle(ref resource.Ref, judge func(resource.JournalEntry, resource.Ref) resource.SettleVerdict) resource.Settlement {
	m.mu.Lock()
	defer m.mu.Unlock()
	v := judge(m.entries[ref.ID], ref)
	if v.Step == resource.Apply || v.Step == resource.Tombstone {
		m.store(ref.ID, v.Entry)
	}
	return resource.Settlement{Settled: v.Settled, Message: v.Message}
}

func (m *manager) Held(context.Context) (held []resource.PreparedBranch, _ error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for id, e := range m.entries {
		if h := e.Held; h != nil {
			held = append(held, resource.PreparedBranch{Ref: resource.Ref{ID: id, Attempt: h.Attempt, Digest: h.Digest}, Priority: h.Priority})
		}
	}
	return held, nil
}

func (m *manager) Finished(_ context.Context, limit int) (refs []resource.Ref, _ error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.entries {
		if refs = append(refs, e.Finished()...); len(refs) >= limit {
			return refs[:limit], nil
		}
	}
	return refs, nil
}

func (m *manager) Forget(_ context.Context, floor rpc.Attempt, refs []resource.Ref) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.identity.Binding.Floor = floor
	for _, ref := range refs {
		m.store(ref.ID, m.entries[ref.ID].Forget(floor, []resource.Ref{ref}))
	}
	return nil
}
