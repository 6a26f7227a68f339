package mysql

// This file builds the graph of waits from InnoDB's transactions (innodb.go). A wait is blind if
// it is for a metadata lock, whose holders only the performance schema could name, or if InnoDB's list stays stale.

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func (t trx) key() string { return fmt.Sprint(t.session, " ", t.id, " ", t.started) }

func (t trx) name() string {
	if t.session == 0 {
		return "prepared " + t.id
	}
	return strconv.FormatUint(t.session, 10)
}

// graph has sessions by their ids.
type graph struct {
	listed       time.Time // when InnoDB made its list
	isBlind      bool      // that list was stale, so the graph has no transactions
	sessions     map[string]*sqldb.Session
	transactions map[string]trx    // of all sessions in that list
	locks        map[string]string // what each waiter waits for
	probed       map[string]string // InnoDB's id of the blocker, by the comment of a waiting statement
}

func newGraph() *graph {
	return &graph{listed: time.Now(), sessions: map[string]*sqldb.Session{}, transactions: map[string]trx{}, locks: map[string]string{}, probed: map[string]string{}}
}

func (g *graph) add(id string) *sqldb.Session {
	if g.sessions[id] == nil {
		g.sessions[id] = &sqldb.Session{ID: id, Kind: pb.Session_ORDINARY, Age: g.transactions[id].age}
		if strings.HasPrefix(id, "prepared ") {
			g.sessions[id].Kind = pb.Session_PREPARED
		}
	}
	return g.sessions[id]
}

func (g *graph) list() (sessions []sqldb.Session) {
	for _, s := range g.sessions {
		sessions = append(sessions, *s)
	}
	return sessions
}

// readGraph returns the waits for InnoDB's locks, on the whole server.
func (m *manager) readGraph(ctx context.Context) (*graph, error) {
	all, err := m.listTransactions(ctx)
	if myschema.IsUnprintableStatement(err) {
		err = sqldb.ErrWaitsHidden
	}
	if err != nil {
		return nil, err
	}

	g := newGraph()
	byID := map[string][]trx{}
	for _, t := range all {
		g.transactions[t.name()] = t
		if t.hasLocks || t.session == 0 {
			byID[t.id] = append(byID[t.id], t)
		}
	}
	if !slices.ContainsFunc(all, func(t trx) bool { return t.requested != "" }) {
		return g, nil
	}

	edges, err := m.readRowWaits(ctx)
	if err != nil && errorNumber(err) == 0 { // without the privilege, the waits are blind
		return nil, err
	}
	byWaiter := map[string][]rowWait{}
	for _, e := range edges {
		byWaiter[e.waiter] = append(byWaiter[e.waiter], e)
	}

	for _, t := range all {
		if t.requested == "" {
			continue
		}
		wait := waitOf(t, byWaiter[t.id], byID)
		if t.comment != "" { // a probe of some agent
			if len(wait.Holders) == 1 {
				g.probed[t.comment] = g.transactions[wait.Holders[0]].id
			}
			continue
		}

		g.add(t.name()).Wait = wait
		g.locks[t.name()] = t.key() + " " + t.requested
		for _, id := range slices.Concat(wait.Holders, wait.Ahead) {
			g.add(id)
		}
	}
	return g, nil
}

// waitOf returns the wait of t. In MariaDB, all transactions that have only read have the id 0, so an edge can be ambiguous.
func waitOf(t trx, edges []rowWait, byID map[string][]trx) *sqldb.Wait {
	wait := &sqldb.Wait{Duration: t.waited}
	rivals := slices.DeleteFunc(slices.Clone(byID[t.id]), func(other trx) bool { return other.requested == "" || other.requested == t.requested })
	for _, e := range edges {
		switch blockers := byID[e.blocker]; {
		case len(blockers) != 1 || len(rivals) > 0:
			wait.IsBlind = true
		case blockers[0].requested == e.blockingLock:
			wait.Ahead = []string{blockers[0].name()}
		default:
			wait.Holders = append(wait.Holders, blockers[0].name())
		}
	}

	if len(wait.Holders) > 0 {
		wait.Ahead = nil
	}
	wait.IsBlind = wait.IsBlind || len(edges) == 0
	return wait
}

// readBlindGraph stands in for readGraph while other readers keep InnoDB's list stale.
func (m *manager) readBlindGraph(ctx context.Context) (*graph, error) {
	all, err := m.readMonitor(ctx)
	g := newGraph()
	g.isBlind = true
	for session, t := range all {
		if t.isWaiting {
			g.add(strconv.FormatUint(session, 10)).Wait = &sqldb.Wait{Duration: t.waited, IsBlind: true}
		}
	}
	return g, err
}

func (g *graph) addMetadataWaits(processes map[uint64]process) {
	for session, p := range processes {
		if id := strconv.FormatUint(session, 10); p.waitsForMetadata {
			g.add(id).Wait = &sqldb.Wait{IsBlind: true}
			g.locks[id] = id + " metadata"
		}
	}
}

// timeWaits makes the durations more exact than the server's. It takes and returns waitReader.since.
func (g *graph) timeWaits(earlier map[string]time.Time) map[string]time.Time {
	since := map[string]time.Time{}
	for id, lock := range g.locks {
		since[lock] = cmp.Or(earlier[lock], g.listed)
		wait := g.sessions[id].Wait
		wait.Duration = max(wait.Duration, g.listed.Sub(since[lock]))
	}
	return since
}

// connectedTo returns the sessions that a chain of waits links to one of the processes. InnoDB lists those of all databases.
func (g *graph) connectedTo(processes map[uint64]process) (sessions []sqldb.Session) {
	links := map[string][]string{}
	for id, s := range g.sessions {
		if s.Wait != nil {
			for _, blocker := range slices.Concat(s.Wait.Holders, s.Wait.Ahead) {
				links[id], links[blocker] = append(links[id], blocker), append(links[blocker], id)
			}
		}
	}

	var next []string
	for id, s := range g.sessions {
		if session, _ := strconv.ParseUint(id, 10, 64); processes[session] != (process{}) || s.RunKey != 0 {
			next = append(next, id)
		}
	}
	for seen := map[string]bool{}; len(next) > 0; next = next[1:] {
		if id := next[0]; !seen[id] {
			seen[id] = true
			sessions = append(sessions, *g.sessions[id])
			next = append(next, links[id]...)
		}
	}
	return sessions
}
