package databases

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// cost is what the three agents of a database may cost it together.
type cost struct {
	requestsPerSecond float64
	connections       int64
}

var whileIdle = cost{requestsPerSecond: 5.5, connections: 4}

// traffic returns the requests that all nodes have sent to a database so far, and the connections that are open.
func (h *hosting) traffic(kind string) (requests, connections int64) {
	for _, links := range h.links {
		requests = requests + links[kind].requests.Load()
		connections = connections + links[kind].open.Load()
	}
	return requests, connections
}

// writes returns a value that changes with every write to the database servers.
func (h *hosting) writes() string {
	nextXID, err := dbs[pg].text(within(h.T), "SELECT pg_snapshot_xmax(pg_current_snapshot())::text")
	must(h.T, err)
	var name, commits string
	must(h.T, mariaDB.Admin().QueryRowContext(within(h.T), "SHOW GLOBAL STATUS LIKE 'Com_commit'").Scan(&name, &commits))
	return fmt.Sprint(nextXID, commits)
}

// awaitIdle waits for a period in which both databases are left nearly alone.
func (h *hosting) awaitIdle(limit cost) {
	h.T.Helper()
	const period = 6 * time.Second // longer than that of any loop
	eventually.NoError(h.T, func() error {
		start := time.Now()
		writes := h.writes()
		before := map[string]int64{}
		for _, kind := range databases {
			before[kind], _ = h.traffic(kind)
		}
		eventually.True(h.T, "the period has passed", func() bool { return time.Since(start) >= period })

		for _, kind := range databases {
			requests, connections := h.traffic(kind)
			rate := float64(requests-before[kind]) / time.Since(start).Seconds()
			seen := fmt.Sprintf("%s: %.1f requests a second, %d connections", kind, rate, connections)
			h.T.Log(seen)
			if rate > limit.requestsPerSecond || connections > limit.connections {
				return fmt.Errorf("not idle: %s", seen)
			}
		}
		if h.writes() != writes {
			return fmt.Errorf("a database was written to")
		}
		return nil
	})
}

// checkLimits commits more transactions at once than an agent may have connections. Those stay open for some seconds,
// so the count afterwards shows the peak.
func (h *hosting) checkLimits(limits map[string]int64) {
	var all []*submission
	for i := range 24 {
		id := fmt.Sprint("limited-", i)
		all = append(all, h.submit(h.Client, id, sqlBranch(pg, marking(pg, id)), sqlBranch(maria, marking(maria, id))))
	}
	for _, s := range all {
		h.wantCommitted(s.wait(h.T))
	}

	for n, links := range h.links {
		for kind, limit := range limits {
			if open := links[kind].open.Load(); open > limit {
				h.T.Errorf("%s has %d connections to %s, want at most %d", n.ID, open, kind, limit)
			}
		}
	}
}

// Idle databases are left nearly alone, but an orphan is still found. The agents have the lowest limits of connections.
func TestNodesLeaveIdleDatabasesAlone(t *testing.T) {
	h := planHosting(t)
	for _, n := range h.Nodes {
		h.list(n, h.entry(n, pg)+"  max-connections: 6\n"+h.entry(n, maria)+"  max-connections: 10\n")
	}
	h.StartAll()
	h.awaitAll()
	h.awaitBinding()
	h.awaitIdle(whileIdle)

	h.prepare(3 * time.Second) // never submitted, so the leader calls no agent
	h.nothingPrepared(cluster.Patience)
	h.commitBothKinds()
	h.checkLimits(map[string]int64{pg: 6, maria: 10})
	h.awaitOutput("doctor --all", `(?s)the agents of postgres keep up to 4 .* about 18 if all are busy; its max_connections is 300`)
	h.awaitOutput("doctor --all", `(?s)the agents of mariadb keep up to 4 .* about 26 if all are busy`)

	// An outage costs each node one warning a minute for each database.
	n := h.Nodes[0]
	warnings := func() int { // without the line of the run above, which is logged once its caller has stayed silent
		log := n.Tail(1 << 30)
		return strings.Count(log, "[WARN]") - strings.Count(log, `cause="ABANDONED"`)
	}
	start := time.Now()
	before := warnings()
	h.setLinks(linkReset, h.Nodes...)
	for _, kind := range databases {
		h.awaitEndpoints(kind, 3, 0)
	}
	h.awaitOutput("alerts list", `agent +node/n1 .*mariadb, postgres`)
	const ofTheAlerts = 4
	if got := warnings() - before; got > ofTheAlerts+len(databases)*(1+int(time.Since(start).Minutes())) {
		t.Errorf("%d warnings in %s:\n%s", got, time.Since(start), n.Tail(1<<30))
	}
}
