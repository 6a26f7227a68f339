package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// database is a participant with all servers that it has had. No server ever loses data: a loss is a copy that lacks some.
type database struct {
	sim         *simulation
	name        string
	agents      []string // their hosts
	acceptsLoss bool     // the agents have the setting accept-lost-commits

	rowLocked      atomic.Bool   // no agent can write the participant's row
	choosesNothing atomic.Bool   // the operator ignores the alert ambiguous_primary
	acceptances    atomic.Int64  // of losses, by the operator
	uncheckedBelow atomic.Uint32 // the latest epoch that the operator has accepted although the cluster could not tell

	guard     // of the fields below
	servers   []*appdb.Server
	primaries []*appdb.Server             // the last one is the current one
	instances map[string]*appdb.Server    // by the names of all that have run
	addresses map[string][]*appdb.Server  // what an agent's address leads to, if not to the primary
	conns     map[string]*appdb.Conn      // of the agents
	turnedTo  map[*appdb.Server]time.Time // when a fence has last made an agent turn to each
}

func newDatabase(sim *simulation, name string) *database {
	db := &database{
		sim: sim, name: name, agents: []string{name}, instances: map[string]*appdb.Server{},
		addresses: map[string][]*appdb.Server{}, conns: map[string]*appdb.Conn{}, turnedTo: map[*appdb.Server]time.Time{},
	}
	db.promote(appdb.NewServer(name))
	return db
}

func participantOf(receipt string) string {
	name, _, _ := strings.Cut(receipt, "=")
	return name
}

func instanceOf(s *appdb.Server) string {
	name, _ := s.Instance()
	return name
}

func isRunning(s *appdb.Server) bool {
	_, running := s.Instance()
	return running
}

func (db *database) primary() (s *appdb.Server) {
	db.withLock(func() { s = db.primaries[len(db.primaries)-1] })
	return s
}

// formerPrimary returns the one before the current one, or nil.
func (db *database) formerPrimary() (s *appdb.Server) {
	db.withLock(func() {
		if n := len(db.primaries); n > 1 {
			s = db.primaries[n-2]
		}
	})
	return s
}

func (db *database) allServers() (list []*appdb.Server) {
	db.withLock(func() { list = slices.Clone(db.servers) })
	return list
}

// applicationServer returns the server that an application reaches. Some still reach a former primary that is running.
func (db *database) applicationServer(random *rand.Rand) *appdb.Server {
	if former := db.formerPrimary(); former != nil && isRunning(former) && random.IntN(4) == 0 {
		return former
	}
	return db.primary()
}

// add makes the current instance of a server known, and returns the server.
func (db *database) add(s *appdb.Server) *appdb.Server {
	db.withLock(func() {
		if db.instances[instanceOf(s)] = s; !slices.Contains(db.servers, s) {
			db.servers = append(db.servers, s)
		}
	})
	return s
}

func (db *database) restart(s *appdb.Server) {
	s.Restart()
	db.add(s)
}

// promote makes s the primary. New connections reach it, except those of the agents that redirect has led elsewhere.
func (db *database) promote(s *appdb.Server) {
	db.add(s)
	db.sim.trace(db.name, "the primary is %s, with the row %+v", instanceOf(s), s.Row())
	db.withLock(func() {
		db.primaries = append(db.primaries, s)
		for host, conn := range db.conns {
			conn.Redirect(db.addressLocked(host)...)
		}
	})
}

// redirect makes an agent's address lead to the given servers or, without any, to the primary.
func (db *database) redirect(host string, to ...*appdb.Server) {
	db.withLock(func() {
		db.addresses[host] = to
		db.conns[host].Redirect(db.addressLocked(host)...)
	})
}

func (db *database) addressLocked(host string) []*appdb.Server {
	if to := db.addresses[host]; len(to) > 0 {
		return to
	}
	return []*appdb.Server{db.primaries[len(db.primaries)-1]}
}

// connect returns the resource manager of an agent that starts.
func (db *database) connect(host string) (rm remoteDB) {
	db.withLock(func() {
		db.conns[host] = appdb.Connect(db.addressLocked(host)...)
		rm = remoteDB{db.conns[host], db}
	})
	return rm
}

// record returns the leader's record of the database. It is zero if there is no leader.
func (db *database) record() (d fsm.Database) {
	db.sim.viewLeader(func(m *fsm.Machine) { d = *m.Database(db.name) })
	return d
}

// inUse reports whether the cluster has admitted the primary, and has written that to its row.
func (db *database) inUse() bool {
	d := db.record()
	s := db.primary()
	return d.Admitted() && d.Instance == instanceOf(s) && s.Admitted() && s.Row().Epoch == d.Epoch
}

// branch is a run's branch in a database.
type branch struct {
	name  string
	epoch uint32 // of its receipt; 0 for a payload
	on    func(*appdb.Server) appdb.Branch
}

// branchesOf returns the branches that a run's Submit lists at the database.
func (db *database) branchesOf(r *run) (list []branch) {
	for _, text := range r.receipts() {
		if participant, b, _ := receipt.Parse("", text); participant == db.name {
			list = append(list, branch{text, b.Epoch, func(s *appdb.Server) appdb.Branch { return s.ApplicationBranch(text) }})
		}
	}

	for _, b := range r.req.GetBranches() {
		if b.GetParticipant() != db.name {
			continue
		}

		// Only the newest attempt can commit. A server that has an older one lacks the branch.
		var newest resource.Attempt
		for _, s := range db.allServers() {
			newest = resource.Newer(newest, s.SubmittedBranch(b.GetPayload()).Attempt)
		}
		list = append(list, branch{name: db.name, on: func(s *appdb.Server) appdb.Branch {
			if found := s.SubmittedBranch(b.GetPayload()); found.Attempt == newest {
				return found
			}
			return appdb.Branch{}
		}})
	}
	return list
}

// remoteDB is an agent's view of its database. The calls take time, so callers, faults and other calls can come between them.
type remoteDB struct {
	*appdb.Conn
	db *database
}

// roundTrip executes call between two delays. It fails if the agent stops meanwhile.
func roundTrip[T any](ctx context.Context, rm remoteDB, call func() (T, error)) (v T, err error) {
	oneWay := rm.db.sim.profile.participantDisk / 8
	if err := sleep(ctx, oneWay); err != nil {
		return v, err
	}
	v, err = call()
	return v, errors.Join(err, sleep(ctx, oneWay))
}

// pooled is roundTrip for a call that sometimes waits for a connection, for example during a pass over the markers.
func pooled[T any](ctx context.Context, rm remoteDB, call func() (T, error)) (T, error) {
	if random := rm.db.sim.newRandom(); random.IntN(6) == 0 {
		_ = sleep(ctx, upTo(random, 1200*time.Millisecond))
	}
	return roundTrip(ctx, rm, call)
}

// pooledExec is pooled for a call without a result.
func pooledExec(ctx context.Context, rm remoteDB, call func() error) error {
	_, err := pooled(ctx, rm, func() (struct{}, error) { return struct{}{}, call() })
	return err
}

func (rm remoteDB) Poll(ctx context.Context) (agent.PollResult, error) {
	return roundTrip(ctx, rm, func() (agent.PollResult, error) { return rm.Conn.Poll(ctx) })
}

func (rm remoteDB) PreparedApplications(ctx context.Context) ([]receipt.Branch, error) {
	return roundTrip(ctx, rm, func() ([]receipt.Branch, error) { return rm.Conn.PreparedApplications(ctx) })
}

func (rm remoteDB) SettleApplications(ctx context.Context, decisions []agent.ApplicationDecision) ([]resource.Settlement, error) {
	return pooled(ctx, rm, func() ([]resource.Settlement, error) { return rm.Conn.SettleApplications(ctx, decisions) })
}

func (rm remoteDB) Markers(ctx context.Context, after string, limit int) ([]agent.Marker, error) {
	return roundTrip(ctx, rm, func() ([]agent.Marker, error) { return rm.Conn.Markers(ctx, after, limit) })
}

func (rm remoteDB) DeleteMarkers(ctx context.Context, branches []receipt.Branch) error {
	return pooledExec(ctx, rm, func() error { return rm.Conn.DeleteMarkers(ctx, branches) })
}

func (rm remoteDB) Prepare(ctx context.Context, w resource.Work) (resource.Vote, error) {
	return pooled(ctx, rm, func() (resource.Vote, error) { return rm.Conn.Prepare(ctx, w) })
}

func (rm remoteDB) Commit(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return pooled(ctx, rm, func() (resource.Settlement, error) { return rm.Conn.Commit(ctx, ref) })
}

func (rm remoteDB) Rollback(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return pooled(ctx, rm, func() (resource.Settlement, error) { return rm.Conn.Rollback(ctx, ref) })
}

func (rm remoteDB) Forget(ctx context.Context, floor resource.Attempt, refs []resource.Ref) error {
	return pooledExec(ctx, rm, func() error { return rm.Conn.Forget(ctx, floor, refs) })
}

func (rm remoteDB) FindApplications(ctx context.Context, runs []string) ([]receipt.Branch, error) {
	return pooled(ctx, rm, func() ([]receipt.Branch, error) { return rm.Conn.FindApplications(ctx, runs) })
}

func (rm remoteDB) Admit(ctx context.Context, a agent.Admission) error {
	if rm.db.rowLocked.Load() {
		return errors.New("the participant's row is locked")
	}
	_, err := roundTrip(ctx, rm, func() (struct{}, error) { return struct{}{}, rm.Conn.Admit(ctx, a) })
	return err
}

func (rm remoteDB) ListInstances(ctx context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	return roundTrip(ctx, rm, func() (*pb.ListInstancesResponse, error) {
		resp, err := rm.Conn.ListInstances(ctx, req)
		resp.AcceptLostCommits = rm.db.acceptsLoss
		return resp, err
	})
}

func (rm remoteDB) Use(instance string) {
	rm.db.withLock(func() { rm.db.turnedTo[rm.db.instances[instance]] = time.Now() })
	rm.Conn.Use(instance)
}
