// Package appdb is a database in memory for tests. It is not public: its API may change in any release. It stands for
// PostgreSQL or MySQL behind an agent.Server, and outlives that server. It has branches but no data and no locks. It
// keeps a log of its writes, so a copy can lack the end of that log. It uses no randomness, so a simulation can repeat it.
package appdb

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
)

// DB is a server together with one agent's connection to it, which is all that most tests need.
type DB struct {
	*Server
	*Conn
}

// New returns the empty database of a participant.
func New(name string) *DB {
	s := NewServer(name)
	return &DB{s, Connect(s)}
}

// An agent that starts again gets the same DB, and makes the next three calls before a fence has named the current
// instance. So they use a new connection.

// Identity implements resource.Manager.
func (db *DB) Identity(ctx context.Context) (resource.Identity, error) {
	return Connect(db.Server).Identity(ctx)
}

// Held implements resource.Manager.
func (db *DB) Held(ctx context.Context) ([]resource.PreparedBranch, error) {
	return Connect(db.Server).Held(ctx)
}

// PreparedApplications implements agent.ApplicationDatabase.
func (db *DB) PreparedApplications(ctx context.Context) ([]receipt.Branch, error) {
	return Connect(db.Server).PreparedApplications(ctx)
}

// State is the state of a branch.
type State string

// The states. A branch that the server never had is Absent.
const (
	Absent     State = ""
	Prepared   State = "prepared"
	Committed  State = "committed"
	RolledBack State = "rolled back"
)

// Branch is what has become of a branch on one server. Unlike a marker or a journal entry, it is never deleted.
type Branch struct {
	State   State
	Since   time.Time        // when it got that state
	Attempt resource.Attempt // the latest one that has prepared a payload; zero for an application branch
}

// Server is one server with the database of one participant. It is safe for concurrent use.
type Server struct {
	name     string
	dataName string // the part of an instance's name that physical copies share
	counters *counters

	mu sync.Mutex // guards the fields below
	data
	log      []func(*data) // every write so far; data is their result
	instance string        // of the current or the last start
	stopped  bool
	busy     bool
}

// counters make names unique among a server and its copies.
type counters struct{ starts, nonces atomic.Int64 }

// data is what a copy takes over.
type data struct {
	binding   resource.Binding
	admission agent.Admission                  // the participant's row
	stamp     string                           // in that row
	branches  map[string]Branch                // application branches, by name
	markers   map[string]time.Time             // when each was written
	payloads  map[string]Branch                // submitted branches, by payload
	journal   map[string]resource.JournalEntry // by id
}

func newData() data {
	return data{
		branches: map[string]Branch{}, markers: map[string]time.Time{},
		payloads: map[string]Branch{}, journal: map[string]resource.JournalEntry{},
	}
}

// NewServer returns a running server with the empty database of a participant.
func NewServer(name string) *Server {
	s := &Server{name: name, dataName: name, counters: &counters{}}
	s.startFrom(nil)
	return s
}

func (s *Server) lock() (unlock func()) {
	s.mu.Lock()
	return s.mu.Unlock
}

// write makes a change and logs it. Copies repeat it, so it must depend on nothing that varies but its argument.
func (s *Server) write(change func(*data)) {
	change(&s.data)
	s.log = append(s.log, change)
}

// startFrom replaces the data by the result of a log, and starts a new instance.
func (s *Server) startFrom(log []func(*data)) {
	s.data = newData()
	s.log = nil
	for _, change := range log {
		s.write(change)
	}
	s.start()
}

func (s *Server) start() {
	s.instance = fmt.Sprintf("%s/%d", s.dataName, s.counters.starts.Add(1)-1)
	s.stopped = false
}

// Stop ends the instance and its connections.
func (s *Server) Stop() {
	defer s.lock()()
	s.stopped = true
}

// Restart makes a running or stopped server a new instance that has lost nothing.
func (s *Server) Restart() {
	defer s.lock()()
	s.start()
}

// Copy returns a running physical copy that lacks the last writes, as a promoted standby does.
func (s *Server) Copy(lostWrites int) *Server { return s.copyAs(s.dataName, lostWrites) }

// CopyBeforeCommit returns a Copy from the last moment at which a submitted branch was prepared that has committed since.
// It returns nil if no submitted branch has committed.
func (s *Server) CopyBeforeCommit() *Server {
	unlock := s.lock()
	lostWrites := 0
	replayed := newData()
	for i, change := range s.log {
		change(&replayed)
		for payload, b := range replayed.payloads {
			if b.State == Prepared && s.payloads[payload].State == Committed {
				lostWrites = len(s.log) - (i + 1)
			}
		}
	}
	unlock()

	if lostWrites == 0 {
		return nil
	}
	return s.Copy(lostWrites)
}

// Dump returns a running logical copy.
func (s *Server) Dump() *Server { return s.copyAs(s.dataName+"-dump", 0) }

func (s *Server) copyAs(dataName string, lostWrites int) *Server {
	defer s.lock()()
	c := &Server{name: s.name, dataName: dataName, counters: s.counters}
	c.startFrom(s.log[:max(0, len(s.log)-lostWrites)])
	return c
}

// Backup copies the data. restore puts them back on a new instance.
func (s *Server) Backup() (restore func()) {
	defer s.lock()()
	saved := slices.Clone(s.log)
	return func() {
		defer s.lock()()
		s.startFrom(saved)
	}
}

// Instance returns the name of the current or the last instance, and whether that is running.
func (s *Server) Instance() (name string, running bool) {
	defer s.lock()()
	return s.instance, !s.stopped
}

// Admitted reports whether applications can prepare branches.
func (s *Server) Admitted() bool {
	defer s.lock()()
	return s.admitted()
}

func (s *Server) admitted() bool { return !s.stopped && s.admission.Instance == s.instance }

// Row returns the participant's row.
func (s *Server) Row() agent.Admission {
	defer s.lock()()
	return s.admission
}

// SetBusy sets whether the agent finds every prepared application branch held by another session, and so cannot settle it.
func (s *Server) SetBusy(busy bool) {
	defer s.lock()()
	s.busy = busy
}

// ErrNotReady stands for the errors of a server that is stopped, or whose instance is not admitted.
var ErrNotReady = errors.New("the database cannot take part now")

// PrepareBranch prepares a branch, as an application does, and returns its receipt.
func (s *Server) PrepareBranch(id, run string, timeout time.Duration) (string, error) {
	defer s.lock()()
	if !s.admitted() {
		return "", ErrNotReady
	}

	owner := receipt.Owner{Cluster: receipt.Digest(s.binding.ClusterID), Participant: receipt.Digest(s.name), Generation: s.binding.Generation, Epoch: s.admission.Epoch}
	name := fmt.Sprintf("%s:%s:%s:%d:%012x", id, run, owner, timeout.Milliseconds(), s.counters.nonces.Add(1))
	now := time.Now()
	s.write(func(d *data) { d.branches[name] = Branch{State: Prepared, Since: now} })
	return s.name + "=" + name, nil
}

// Settle commits or rolls back the branch of a receipt, as its caller does. It does nothing unless the server is running
// and the branch is prepared.
func (s *Server) Settle(receipt string, commit bool) {
	defer s.lock()()
	s.settle(strings.TrimPrefix(receipt, s.name+"="), commit)
}

func (s *Server) settle(name string, commit bool) {
	switch now := time.Now(); {
	case s.stopped, s.branches[name].State != Prepared:
	case commit:
		s.write(func(d *data) { d.branches[name], d.markers[name] = Branch{State: Committed, Since: now}, now })
	default:
		s.write(func(d *data) { d.branches[name] = Branch{State: RolledBack, Since: now} })
	}
}

// State returns the state of the branch of a receipt.
func (s *Server) State(receipt string) State { return s.ApplicationBranch(receipt).State }

// ApplicationBranch returns the branch of a receipt.
func (s *Server) ApplicationBranch(receipt string) Branch {
	defer s.lock()()
	return s.branches[strings.TrimPrefix(receipt, s.name+"=")]
}

// SubmittedBranch returns the branch with a payload. The server does not execute payloads, it only tells them apart.
func (s *Server) SubmittedBranch(payload []byte) Branch {
	defer s.lock()()
	return s.payloads[string(payload)]
}
