// Package appdb is a database in memory in which tests prepare application branches. It is not public: its API may
// change in any release. It stands for PostgreSQL or MySQL behind an agent.Server, and outlives that server. It has no
// data and no locks, and accepts no payloads. It uses no randomness, so a simulation can repeat it.
package appdb

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/receipt"
)

// State is the state of a branch.
type State string

// The states. A branch that the database never had is Absent.
const (
	Absent     State = ""
	Prepared   State = "prepared"
	Committed  State = "committed"
	RolledBack State = "rolled back"
)

// DB is the database of one participant. It is safe for concurrent use.
type DB struct {
	name string

	mu sync.Mutex // guards the fields below
	data
	starts   int    // of the server
	target   string // the instance that the agent must use; "" allows any
	required uint64 // the watermark without which no marker is deleted
	nonce    int
	busy     bool
}

// data is what a backup holds.
type data struct {
	binding   resource.Binding
	admission agent.Admission // the participant's row
	branches  map[string]State
	markers   map[string]time.Time // when each was written
}

func (d data) clone() data {
	d.branches, d.markers = maps.Clone(d.branches), maps.Clone(d.markers)
	return d
}

var _ agent.FailoverDatabase = (*DB)(nil)

// New returns the empty database of a participant.
func New(name string) *DB {
	return &DB{name: name, data: data{branches: map[string]State{}, markers: map[string]time.Time{}}}
}

func (db *DB) lock() (unlock func()) {
	db.mu.Lock()
	return db.mu.Unlock
}

// ErrNotReady stands for the errors of a database whose instance is not admitted.
var ErrNotReady = errors.New("the database cannot take part now")

// PrepareBranch prepares a branch, as an application does, and returns its receipt.
func (db *DB) PrepareBranch(id, run string, timeout time.Duration) (string, error) {
	defer db.lock()()
	if !db.admitted() {
		return "", ErrNotReady
	}
	db.nonce++
	owner := receipt.Owner{Cluster: receipt.Digest(db.binding.ClusterID), Participant: receipt.Digest(db.name), Generation: db.binding.Generation, Epoch: db.admission.Epoch}
	name := fmt.Sprintf("%s:%s:%s:%d:%012x", id, run, owner, timeout.Milliseconds(), db.nonce)
	db.branches[name] = Prepared
	return db.name + "=" + name, nil
}

// Settle commits or rolls back the branch of a receipt, as its caller does. It does nothing unless the branch is prepared.
func (db *DB) Settle(receipt string, commit bool) {
	defer db.lock()()
	db.settle(strings.TrimPrefix(receipt, db.name+"="), commit)
}

func (db *DB) settle(name string, commit bool) {
	switch {
	case db.branches[name] != Prepared:
	case commit:
		db.branches[name], db.markers[name] = Committed, time.Now()
	default:
		db.branches[name] = RolledBack
	}
}

// State returns the state of the branch of a receipt.
func (db *DB) State(receipt string) State {
	defer db.lock()()
	return db.branches[strings.TrimPrefix(receipt, db.name+"=")]
}

// SetBusy sets whether the agent finds every prepared branch held by another session, and so cannot settle it.
func (db *DB) SetBusy(busy bool) {
	defer db.lock()()
	db.busy = busy
}

// Backup copies the data. restore puts them back on a new instance.
func (db *DB) Backup() (restore func()) {
	defer db.lock()()
	saved := db.clone()
	return func() {
		defer db.lock()()
		db.data = saved.clone()
		db.starts++
	}
}

// parse returns the branches with the given names, sorted.
func parse(names []string) (list []receipt.Branch) {
	slices.Sort(names)
	for _, name := range names {
		b, _ := receipt.ParseBranch(name)
		list = append(list, b)
	}
	return list
}

// Poll implements agent.ApplicationDatabase.
func (db *DB) Poll(ctx context.Context) (agent.PollResult, error) {
	prepared, err := db.PreparedApplications(ctx)
	return agent.PollResult{Incarnation: db.name, Branches: len(prepared) > 0}, err
}

// PreparedApplications implements agent.ApplicationDatabase.
func (db *DB) PreparedApplications(context.Context) ([]receipt.Branch, error) {
	defer db.lock()()
	return parse(slices.DeleteFunc(slices.Collect(maps.Keys(db.branches)), func(name string) bool { return db.branches[name] != Prepared })), nil
}

// SettleApplications implements agent.ApplicationDatabase.
func (db *DB) SettleApplications(_ context.Context, decisions []agent.ApplicationDecision) ([]resource.Settlement, error) {
	defer db.lock()()
	if err := db.checkTarget(); err != nil {
		return nil, err
	}

	results := make([]resource.Settlement, len(decisions))
	for i, d := range decisions {
		_, marked := db.markers[d.Name]
		switch prepared := db.branches[d.Name] == Prepared; {
		case !db.admitted() && !d.Commit:
			results[i].Message = "the instance is not admitted"
		case prepared && db.busy:
			results[i].Message = "another session holds the branch"
		case prepared && d.Presumed && d.Epoch < db.admission.UncheckedBelow:
			results[i] = agent.Kept
		case prepared, d.Commit == marked:
			db.settle(d.Name, d.Commit)
			results[i] = resource.Done
		case d.Commit:
			results[i] = resource.Settlement{Settled: pb.Settled_HEURISTIC_HAZARD, Message: "the branch has no marker"}
		default:
			results[i] = resource.Settlement{Settled: pb.Settled_HEURISTIC_COMMIT, Message: "the branch has a marker"}
		}
	}
	return results, nil
}

// Markers implements agent.ApplicationDatabase.
func (db *DB) Markers(_ context.Context, after string, limit int) (markers []agent.Marker, _ error) {
	defer db.lock()()
	list := parse(slices.DeleteFunc(slices.Collect(maps.Keys(db.markers)), func(name string) bool { return name <= after }))
	for _, b := range list[:min(len(list), limit)] {
		markers = append(markers, agent.Marker{Branch: b, Age: time.Since(db.markers[b.Name])})
	}
	return markers, nil
}

// DeleteMarkers implements agent.ApplicationDatabase.
func (db *DB) DeleteMarkers(_ context.Context, branches []receipt.Branch) error {
	defer db.lock()()
	if db.admission.Watermark < db.required {
		return participant.Transient(errors.New("the watermark is behind"))
	}
	for _, b := range branches {
		delete(db.markers, b.Name)
	}
	return nil
}

// Census implements agent.Database.
func (db *DB) Census(ctx context.Context) (*pb.CensusResponse, error) {
	branches, err := db.PreparedApplications(ctx)
	census := &pb.CensusResponse{}
	for _, b := range branches {
		census.Prepared = append(census.Prepared, &pb.PreparedTransaction{Name: b.Name, Owner: pb.PreparedTransaction_OURS, Id: b.ID, Run: b.Run, AgeSeconds: -1})
	}
	return census, err
}

// Diagnose finds nothing.
func (db *DB) Diagnose(context.Context) ([]*pb.Finding, error) { return nil, nil }

// Name implements resource.Manager.
func (db *DB) Name() string { return db.name }

// Identity implements resource.Manager.
func (db *DB) Identity(context.Context) (resource.Identity, error) {
	defer db.lock()()
	return resource.Identity{Kind: "postgres", Incarnation: db.name, Binding: db.binding}, nil
}

// Bind implements resource.Manager.
func (db *DB) Bind(_ context.Context, b resource.Binding) (err error) {
	defer db.lock()()
	db.binding, err = db.binding.Raise(b)
	return err
}

// Prepare votes ABORTED.
func (db *DB) Prepare(context.Context, resource.Work) (resource.Vote, error) {
	return resource.Vote{Kind: pb.Vote_VOTE_ABORTED, Code: pb.Reason_UNSUPPORTED, Message: "this database has only application branches"}, nil
}

// Commit reports a hazard, because Prepare prepares nothing.
func (db *DB) Commit(context.Context, resource.Ref) (resource.Settlement, error) {
	return resource.Settlement{Settled: pb.Settled_HEURISTIC_HAZARD, Message: "no payload was prepared"}, nil
}

// Rollback has nothing to undo.
func (db *DB) Rollback(context.Context, resource.Ref) (resource.Settlement, error) {
	return resource.Done, nil
}

// Held returns nothing.
func (db *DB) Held(context.Context) ([]resource.PreparedBranch, error) { return nil, nil }

// Finished returns nothing.
func (db *DB) Finished(context.Context, int) ([]resource.Ref, error) { return nil, nil }

// Forget has nothing to drop.
func (db *DB) Forget(context.Context, rpc.Attempt, []resource.Ref) error { return nil }
