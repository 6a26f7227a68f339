package databases

import (
	"crypto/rand"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// loginFaults break a link's new connections, and leave the open ones alone.
var loginFaults = map[string]func(l *link){
	"hang":    func(l *link) { l.connectTime.Store(int64(time.Hour)) },
	"refused": func(l *link) { l.refuses.Store(true) },
}

func (h *hosting) breakLogins(fault func(*link), nodes ...*localcluster.Node) {
	for _, n := range nodes {
		for _, l := range h.links[n] {
			fault(l)
		}
	}
}

// commitsOnce submits a transaction over both databases, and reports whether it has committed.
func (h *hosting) commitsOnce() bool {
	id := rand.Text()
	r := h.submit(h.Client, id, sqlBranch(pg, marking(pg, id)), sqlBranch(maria, marking(maria, id))).wait(h.T)
	return r.GetOutcome() == pb.Outcome_COMMIT
}

func TestLeaderLeavesAnAgentThatCannotLogIn(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	for name, fault := range loginFaults {
		t.Run(name, func(t *testing.T) {
			// The leader keeps using the agents that were there first.
			h := planHosting(t)
			inUse := h.Nodes[0]
			h.setLinks(linkReset, h.Nodes[1:]...)
			h.StartAll()
			h.awaitBinding()
			h.setLinks(linkUp, h.Nodes...)
			h.awaitAll()

			h.breakLogins(fault, inUse)
			start := time.Now()
			eventually.True(t, "a transaction commits", h.commitsOnce) // a refused login aborts its branch
			t.Log("committed after", time.Since(start))

			// An election may have moved the work elsewhere. Under continued traffic, a standby tries to log in too.
			eventually.True(t, "the leader knows of the failing agent", func() bool {
				h.commitsOnce()
				list, _ := h.Client.ListParticipants(within(t))
				return slices.ContainsFunc(list, func(p *pb.ParticipantInfo) bool {
					return p.GetName() == pg && slices.ContainsFunc(p.GetEndpointStates(), func(e *pb.EndpointState) bool {
						return strings.HasPrefix(e.GetAddress(), inUse.ID+"@") && e.GetProblem() != ""
					})
				})
			})
			h.awaitOutput("doctor", "node/n1, database postgres: .*new ones fail")

			if name == "refused" { // a login that hangs would first have to time out
				for _, l := range h.links[inUse] {
					l.refuses.Store(false)
				}
				h.awaitAll()
			}
		})
	}
}

// limitConnections makes both servers refuse further connections of the agents, as they do at max_connections.
func (h *hosting) limitConnections() {
	dbs[pg].execute(h.T, "DO $$ BEGIN EXECUTE format('ALTER DATABASE %I CONNECTION LIMIT 1', current_database()); END $$")
	user, _, _ := strings.Cut(dbs[maria].dsn, ":")
	_, err := mariaDB.Admin().ExecContext(within(h.T), "ALTER USER "+user+"@'127.0.0.1' WITH MAX_USER_CONNECTIONS 1")
	must(h.T, err)
}

func TestOpenSessionsSettleWhileNoAgentCanLogIn(t *testing.T) {
	for name, inject := range map[string]func(*hosting){
		"hang":    func(h *hosting) { h.breakLogins(loginFaults["hang"], h.Nodes...) },
		"refused": func(h *hosting) { h.breakLogins(loginFaults["refused"], h.Nodes...) },
		"limit":   (*hosting).limitConnections,
	} {
		t.Run(name, func(t *testing.T) {
			h := startHosting(t)
			var prepared []*pb.SubmitRequest
			for range 8 {
				prepared = append(prepared, h.prepare(receipt.MaxTimeout))
			}
			eventually.True(t, "an agent has found the branches, so it has a session", func() bool {
				return !slices.ContainsFunc(databases, func(kind string) bool {
					d, _ := h.Client.DescribeParticipant(within(t), kind)
					return int(d.GetPrepared()) < len(prepared)
				})
			})
			h.hasMark(maria, "") // opens the test's own connection

			inject(h)
			start := time.Now()
			for _, req := range prepared[1:] {
				req.Wait = pb.Wait_DECIDED
				_, err := h.Client.Submit(within(t), req)
				must(t, err)
			}
			h.commit(prepared[0])
			t.Log("settled after", time.Since(start))
		})
	}
}
