package databases

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// hosting is a cluster of three processes: the nodes run the agents, and each has its own links to the databases.
// PostgreSQL's password is in a file, and MariaDB's in a variable.
type hosting struct {
	fixture
	links     map[*localcluster.Node]map[string]*link
	passwords map[string]string
	marks     int
}

var passwordInDSN = regexp.MustCompile(`:([^:/@]+)@`)

// planHosting creates two databases, which replace dbs until the test ends. It starts no node.
func planHosting(t *testing.T) *hosting {
	shared := dbs
	dbs = map[string]*directDB{pg: newDirectDB(t, pg, 1), maria: newDirectDB(t, maria, 1)}
	t.Cleanup(func() { dbs = shared })
	return planNodes(t)
}

// planNodes plans nodes that list the databases in dbs.
func planNodes(t *testing.T) *hosting {
	h := &hosting{links: map[*localcluster.Node]map[string]*link{}, passwords: map[string]string{}}
	for _, kind := range databases {
		h.passwords[kind] = passwordInDSN.FindStringSubmatch(dbs[kind].dsn)[1]
	}
	h.Cluster = cluster.Plan(t, localcluster.Config{
		AgentsInNodes: true, Env: []string{"MARIADB_PASSWORD=" + h.passwords[maria]}, ServerArgs: []string{"--alert-after", "1s"},
	})
	must(t, os.WriteFile(filepath.Join(h.Dir, "postgres.password"), []byte(h.passwords[pg]+"\n"), 0o600))

	for _, n := range h.Nodes {
		h.links[n] = map[string]*link{pg: newLink(t, postgres.Address()), maria: newLink(t, mariaDB.Address())}
		h.list(n, h.entry(n, pg)+h.entry(n, maria))
	}
	t.Cleanup(func() {
		for _, n := range h.Nodes {
			h.wantNoPassword(n.Tail(1 << 30))
		}
	})
	return h
}

func startHosting(t *testing.T) *hosting {
	h := planHosting(t)
	h.StartAll()
	h.awaitAll()
	h.awaitBinding()
	return h
}

// entry returns a database's lines in a node's list.
func (h *hosting) entry(n *localcluster.Node, kind string) string {
	via := h.links[n][kind].Addr().String()
	dsn := strings.NewReplacer(postgres.Address(), via, mariaDB.Address(), via).Replace(passwordInDSN.ReplaceAllString(dbs[kind].dsn, "@"))
	if kind == pg {
		return fmt.Sprintf("%s:\n  postgres: %s\n  password-file: postgres.password\n  allow-sql: true\n", pg, dsn)
	}
	return fmt.Sprintf("%s:\n  mysql: %s\n  password-env: MARIADB_PASSWORD\n  allow-sql: true\n", maria, dsn)
}

// list writes a node's list of databases, and makes the node reload it if it runs.
func (h *hosting) list(n *localcluster.Node, text string) {
	must(h.T, os.WriteFile(n.DatabasesFile, []byte(text), 0o600))
	if n.Running() {
		must(h.T, n.Signal(syscall.SIGHUP))
	}
}

func (h *hosting) setLinks(state int32, nodes ...*localcluster.Node) {
	for _, n := range nodes {
		for _, l := range h.links[n] {
			l.state.Store(state)
		}
	}
}

// setConnectTime delays the nodes' new connections. The open ones keep working.
func (h *hosting) setConnectTime(d time.Duration, nodes ...*localcluster.Node) {
	for _, n := range nodes {
		for _, l := range h.links[n] {
			l.connectTime.Store(int64(d))
		}
	}
}

// awaitEndpoints waits until a database has so many endpoints, of which so many are healthy.
func (h *hosting) awaitEndpoints(kind string, registered, healthy int) {
	h.T.Helper()
	eventually.NoError(h.T, func() error {
		list, err := h.Client.ListParticipants(within(h.T))
		for _, p := range list {
			good := slices.DeleteFunc(slices.Clone(p.GetEndpointStates()), func(e *pb.EndpointState) bool { return e.GetProblem() != "" })
			if p.GetName() == kind && len(p.GetEndpoints()) == registered && len(good) == healthy {
				return nil
			}
		}
		return fmt.Errorf("want %d endpoints of %s, %d of them healthy; got %v, %v", registered, kind, healthy, list, err)
	})
}

func (h *hosting) awaitAll() {
	h.T.Helper()
	for _, kind := range databases {
		h.awaitEndpoints(kind, 3, 3)
	}
}

// awaitBinding waits until applications can prepare branches. Healthy endpoints do not show that: a probe binds the
// database to the cluster's generation, but leaves that to the next probe if it runs out of time.
func (h *hosting) awaitBinding() {
	h.T.Helper()
	schema, err := dbs[maria].text(within(h.T), "SELECT CONCAT('concordat_', DATABASE())")
	must(h.T, err)
	readers := map[string]*sql.DB{pg: dbs[pg].DB, maria: mariaDB.Admin()}
	tables := map[string]string{
		pg:    "concordat.participant JOIN concordat.owner ON participant = name",
		maria: fmt.Sprintf("%[1]s.concordat_participant JOIN %[1]s.concordat_owner ON participant = name", schema[0]),
	}

	generation := h.status().GetGeneration()
	for kind, table := range tables {
		query := fmt.Sprintf("SELECT COUNT(*) = 1 FROM %s WHERE owner <> '' AND generation = %d", table, generation)
		eventually.True(h.T, kind+" is bound to the cluster", func() (bound bool) {
			must(h.T, readers[kind].QueryRowContext(within(h.T), query).Scan(&bound))
			return bound
		})
	}
}

// prepare prepares an interactive transaction in both databases.
func (h *hosting) prepare(timeout time.Duration) *pb.SubmitRequest {
	h.T.Helper()
	h.awaitBinding()
	h.marks++
	_, err := h.Client.Status(within(h.T), "") // for the run's since
	must(h.T, err)
	req, err := prepareRun(within(h.T), h.Client, fmt.Sprint("hosted-", h.marks), timeout)
	must(h.T, err)
	req.Wait = pb.Wait_COMPLETED
	return req
}

// commit has the agents commit an interactive transaction.
func (h *hosting) commit(req *pb.SubmitRequest) {
	h.T.Helper()
	r, err := h.Client.Submit(within(h.T), req)
	must(h.T, err)
	h.nothingPrepared(cluster.Patience)
	h.wantCommitted(r)
}

// commitBothKinds commits an interactive and a submitted transaction.
func (h *hosting) commitBothKinds() {
	h.T.Helper()
	h.commit(h.prepare(receipt.MaxTimeout))
	id := fmt.Sprint("submitted-", h.marks)
	h.wantCommitted(h.submit(h.Client, id, sqlBranch(pg, marking(pg, id)), sqlBranch(maria, marking(maria, id))).wait(h.T))
}

// awaitOutput runs a command until its output matches pattern, and returns the match.
func (h *hosting) awaitOutput(command, pattern string) (match string) {
	h.T.Helper()
	eventually.NoError(h.T, func() error {
		cmd := exec.CommandContext(within(h.T), cluster.Program("concordat"), strings.Fields(command)...)
		cmd.Env = append(os.Environ(), "CONCORDAT_NODES="+strings.Join(h.Addresses(), ","), "MARIADB_PASSWORD="+h.passwords[maria])
		out, err := cmd.CombinedOutput()
		h.wantNoPassword(string(out))
		if match = regexp.MustCompile(pattern).FindString(string(out)); match == "" {
			return fmt.Errorf("%s does not print %q: %v\n%s", command, pattern, err, out)
		}
		return nil
	})
	return match
}

func (h *hosting) wantNoPassword(text string) {
	h.T.Helper()
	for kind, password := range h.passwords {
		if strings.Contains(text, password) {
			h.T.Errorf("the password of %s appears in:\n%s", kind, text)
		}
	}
}

func (h *hosting) status() *pb.StatusResponse {
	h.T.Helper()
	st, err := h.Client.Status(within(h.T), h.MustLead().RPC)
	must(h.T, err)
	return st
}

// Nodes start and create a cluster while no database answers. Later, any one node that reaches the databases is
// enough, and none of this causes an election.
func TestNodesWithBrokenLinks(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	h := planHosting(t)
	h.setLinks(linkBlackHole, h.Nodes[:2]...)
	h.setLinks(linkReset, h.Nodes[2])
	h.StartAll()
	term := h.status().GetTerm()
	h.awaitOutput("doctor", `BROKEN +node/n3, database postgres: `)
	h.awaitOutput("alerts list", `agent +node/n1 .*mariadb, postgres`)
	h.awaitOutput("alerts list", `critical +database_down +cluster +postgres `)

	// Each node in turn is the only one with working links, so the agent in use and the leader's are among those cut off.
	for i, fault := range []int32{linkBlackHole, linkBlackHole, linkBlackHole, linkReset} {
		h.setLinks(linkUp, h.Nodes...)
		h.awaitAll()
		prepared := h.prepare(receipt.MaxTimeout)

		h.setLinks(fault, h.Nodes[(i+1)%3], h.Nodes[(i+2)%3])
		h.commit(prepared)
		for _, kind := range databases {
			h.awaitEndpoints(kind, 3, 1)
		}
		h.commitBothKinds()
	}
	h.awaitOutput("doctor", `ADVICE +node/n2, database mariadb: `)

	if now := h.status().GetTerm(); now != term {
		t.Errorf("the term has changed from %d to %d", term, now)
	}
}

// A node is cut off while it stores a new term, so its session keeps the lock on the participant's row. The server
// must end that session: until then, no other agent can store the next term and serve its leader.
func TestNodeCutOffWithALock(t *testing.T) {
	h := startHosting(t)
	changeTerm := func() {
		_, err := h.Client.TransferLeadership(within(t), "")
		must(t, err)
	}

	h.setLinks(linkUpUntilCommit, h.Nodes[0])
	changeTerm()
	for kind, l := range h.links[h.Nodes[0]] {
		eventually.True(t, "the link to "+kind+" breaks", func() bool { return l.state.Load() == linkBlackHole })
	}

	changeTerm()
	h.commitBothKinds()
}

// The other nodes settle what was prepared when the leader died, and the endpoints of a removed node go away.
func TestNodesTakeOverFromAKilledOne(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	h := startHosting(t)
	prepared := h.prepare(receipt.MaxTimeout)
	h.prepare(3 * time.Second) // never submitted

	leader := h.MustLead()
	h.Kill(leader.Process)
	h.commit(prepared)
	h.commitBothKinds()

	_, err := h.Client.RemoveMember(within(t), &pb.RemoveMemberRequest{Node: leader.ID})
	must(t, err)
	h.awaitEndpoints(pg, 2, 2)
}

// By default, the libraries run a function once. The death of a leader must not need more.
func TestKilledLeaderFailsNoTransaction(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	testgroup.Settlement(t)
	h := startHosting(t)
	for _, kind := range databases { // each client gets an account of its own, so that none has a conflict
		_, err := dbs[kind].Exec("INSERT INTO account VALUES (1, 0), (2, 0), (3, 0)")
		must(t, err)
	}
	l := newLoad(&h.fixture, pg, maria)
	l.Client = h.newLibraryClient()
	pools := h.wrappedPools()

	var clients []func()
	for account := range 4 {
		clients = append(clients, func() {
			number := l.NextNumber()*accounts + account
			l.Transfer(within(t), workload.Interactive, number, pools, concordat.WithMaxRetries(0), concordat.WithTimeout(receipt.MaxTimeout))
		})
	}
	stop := workload.Repeat(t.Context(), 0, clients...)
	defer stop() // also when it fails

	for range 2 {
		l.AwaitCommits(t, workload.Interactive)
		leader := h.MustLead()
		h.Kill(leader.Process)
		l.AwaitCommits(t, workload.Interactive)
		h.Restart(leader.Process)
	}
	stop()

	l.logProgress()
	if failed := l.Matching(func(r workload.Request) bool { return r.Err != nil }); len(failed) > 0 {
		t.Errorf("these transfers have failed: %v", failed)
	}
	h.nothingPrepared(*settleLimit)
	must(t, l.Audit(l.contents()))
}

// A new leader commits the waiting transaction on sessions that its agents opened as standbys: here, no login completes.
func TestNewLeaderUsesOpenSessions(t *testing.T) {
	h := startHosting(t)
	const postgresPools = 3 // for the agent's own statements, for settling branches, and for payloads
	isCold := func(n *localcluster.Node) bool { return h.links[n][pg].open.Load() < postgresPools }
	busySince := time.Now()
	eventually.True(t, "the standbys keep their sessions open", func() bool {
		h.commitBothKinds()
		toldTheStandbys := time.Since(busySince) > 2*time.Second
		return toldTheStandbys && !slices.ContainsFunc(h.Nodes, isCold)
	})
	prepared := h.prepare(receipt.MaxTimeout)

	h.setConnectTime(time.Hour, h.Nodes...)
	h.Kill(h.MustLead().Process)
	h.commit(prepared)
}

// A database is added and removed while the cluster runs, and doctor reports each difference between the lists.
func TestNodesChangeTheirLists(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	h := planHosting(t)
	n1, n2, n3 := h.Nodes[0], h.Nodes[1], h.Nodes[2]
	for _, n := range h.Nodes {
		h.list(n, h.entry(n, maria))
	}
	h.StartAll()
	h.awaitEndpoints(maria, 3, 3)

	// By a reload.
	h.list(n1, h.entry(n1, maria)+h.entry(n1, pg))
	h.awaitEndpoints(pg, 1, 1)
	h.commitBothKinds()
	h.awaitOutput("doctor", `node/n2, database postgres: is not in this node's list, but is listed by n1`)

	// By a restart.
	must(t, n2.Stop(cluster.Patience))
	h.list(n2, h.entry(n2, maria)+h.entry(n2, pg)+"  max-branches: 3\n")
	h.Restart(n2.Process)
	h.awaitEndpoints(pg, 2, 2)
	h.awaitOutput("doctor", `participant/postgres, settings: differ .*n2 \(.*max-branches: 3`)

	// Another database under the same name is not used.
	h.list(n3, h.entry(n3, maria)+"postgres:\n  postgres: "+newDirectDB(t, pg, 1).dsn+"\n")
	h.awaitOutput("doctor", `(?s)BROKEN +participant/postgres, DSN: .*node/n3, database postgres: the agent cannot register`)
	h.awaitEndpoints(pg, 2, 2)
	h.list(n3, h.entry(n3, maria)+h.entry(n3, pg))
	h.awaitAll()

	// A file with a mistake changes nothing.
	h.list(n1, "postgres: "+dbs[pg].dsn)
	eventually.True(t, "n1 rejects the file", func() bool { return strings.Contains(n1.Tail(1<<30), "keeping the previous one") })
	h.list(n2, "")
	h.list(n3, "")
	for _, kind := range databases {
		h.awaitEndpoints(kind, 1, 1)
	}
	h.commitBothKinds()

	// A separate agent takes the database over from the nodes.
	args := []string{"agent", "postgres", "--name", pg, "--allow-sql", "--listen", "127.0.0.1:0", "--nodes", n1.RPC}
	cluster.Run(t, "separate", cluster.Program("concordat"), args, "CONCORDAT_DSN="+dbs[pg].dsn)
	h.awaitEndpoints(pg, 2, 2)
	h.list(n1, h.entry(n1, maria))
	h.awaitEndpoints(pg, 1, 1)
	h.commitBothKinds()
}

// An agent inside a node is protected like a separate one, although it shares the node's port and certificate.
func TestNodesGuardTheirAgents(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	h := startHosting(t)
	call := func(caller auth.Identity, node, agent, method string, req any) rpc.ErrorReason {
		creds, err := auth.FindServer(string(h.Credentials), caller, nil, nil)
		must(t, err)
		conn, err := rpc.Dialer(creds)(rpc.NodeEndpoint(node, h.Nodes[0].RPC), auth.Participant.Named(agent))
		must(t, err)
		defer conn.Close()
		return rpc.ReasonOf(conn.Invoke(within(t), method, req, &pb.CensusRequest{}))
	}
	other := auth.Participant.Named(maria)
	const commit, describe, census = pb.Participant_Commit_FullMethodName, pb.Participant_Describe_FullMethodName, pb.Participant_Census_FullMethodName

	for what, c := range map[string]struct{ got, want rpc.ErrorReason }{
		"an operator's census":          {call(auth.Admin, "n1", pg, census, &pb.CensusRequest{}), ""},
		"an operator's Commit":          {call(auth.Admin, "n1", pg, commit, &pb.CommitRequest{}), rpc.ReasonPermissionDenied},
		"the Commit of a non-member":    {call(auth.Node.Named("n9"), "n1", pg, commit, &pb.CommitRequest{}), rpc.ReasonNotReady},
		"a participant asks a neighbor": {call(other, "n1", pg, describe, &pb.DescribeRequest{Fence: &pb.Fence{Participant: maria}}), rpc.ReasonPermissionDenied},
		"a participant names its own agent to get a neighbor's outcomes": {
			call(other, "n1", maria, pb.Coordinator_Outcomes_FullMethodName, &pb.OutcomesRequest{Participant: pg}), rpc.ReasonUnimplemented,
		},
	} {
		if c.got != c.want {
			t.Errorf("%s: got %q, want %q", what, c.got, c.want)
		}
	}
	if call(auth.Admin, "n2", pg, census, &pb.CensusRequest{}) == "" {
		t.Error("n1 has passed for n2")
	}

	// An operator who reaches only a forwarded port can still call the agents.
	forwarded, err := client.New([]string{"forwarded:7001"}, rpc.WithDialer(func(ctx context.Context, address string) (net.Conn, error) {
		if address != "forwarded:7001" {
			return nil, errors.New("no route")
		}
		return new(net.Dialer).DialContext(ctx, "tcp", h.Nodes[1].RPC)
	}))
	must(t, err)
	defer forwarded.Close()
	_, err = forwarded.Diagnose(within(t), pg)
	must(t, err)

	h.awaitOutput("access revoke participant/postgres", "participant/postgres")
	h.awaitEndpoints(pg, 3, 0)
}

// All nodes follow a database to another incarnation, without a restart.
func TestNodesFollowANewIncarnation(t *testing.T) {
	h := startHosting(t)

	schema, err := dbs[maria].text(within(t), "SELECT CONCAT('concordat_', DATABASE())")
	must(t, err)
	dbs[pg].execute(t, "UPDATE concordat.participant SET incarnation = 'new'")
	_, err = mariaDB.Admin().ExecContext(within(t), "UPDATE "+schema[0]+".concordat_participant SET incarnation = 'new'")
	must(t, err)

	for _, kind := range databases {
		h.awaitEndpoints(kind, 3, 0)
		h.awaitOutput("participants accept "+kind, "has different data .* --accept-loss")
		h.awaitOutput("participants accept "+kind+" --accept-loss", kind+" continues with its new data")
	}
	h.awaitAll()
	h.commitBothKinds()

	// The metrics of the new agents have replaced those of the old ones.
	eventually.True(t, "a node reports that both databases are up", func() bool {
		viewer := http.Client{Transport: &http.Transport{TLSClientConfig: certs.TLSConfig(), DisableKeepAlives: true}}
		resp, err := viewer.Get(h.URL(h.Nodes[0]) + "/metrics")
		must(t, err)
		defer resp.Body.Close()
		page, err := io.ReadAll(resp.Body)
		must(t, err)
		return len(regexp.MustCompile(`(?m)^concordat_database_up\S* 1$`).FindAll(page, -1)) == 2
	})
}

// listOfCopies creates two databases that have the participants' rows of dbs, as restored dumps do. It returns a node's list for them.
func listOfCopies(t *testing.T) string {
	value := func(db *directDB, query string) string {
		rows, err := db.text(within(t), query)
		must(t, err)
		return rows[0]
	}
	pgCopy, mariaCopy := newDirectDB(t, pg, 1), newDirectDB(t, maria, 1)

	row := value(dbs[pg], "SELECT quote_literal(p) FROM concordat.participant p")
	pgCopy.execute(t, "INSERT INTO concordat.participant SELECT ("+row+"::concordat.participant).*")

	const table = "SELECT CONCAT('concordat_', DATABASE(), '.concordat_participant')"
	_, err := mariaDB.Admin().ExecContext(within(t), "INSERT INTO "+value(mariaCopy, table)+" SELECT * FROM "+value(dbs[maria], table))
	must(t, err)

	return fmt.Sprintf("%s:\n  postgres: %s\n%s:\n  mysql: %s\n", pg, pgCopy.dsn, maria, mariaCopy.dsn)
}

// The DSNs of one node lead to copies, where nothing can commit. The leader must use the other nodes.
func TestNodeThatListsACopyIsAvoided(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	h := startHosting(t)
	h.commitBothKinds()
	copies := listOfCopies(t)

	// For a while only the copies answer. The leader must not turn to them, nor stay with their node afterwards.
	h.setLinks(linkReset, h.Nodes...)
	h.list(h.Nodes[0], copies)
	for _, kind := range databases {
		h.awaitOutput("alerts list", "ambiguous_primary .* participant "+kind+": its agents reach a logical copy")
	}
	h.setLinks(linkUp, h.Nodes...)
	for _, kind := range databases {
		h.awaitEndpoints(kind, 3, 2)
	}
	h.commitBothKinds()

	// The copies are meant to replace the originals. They lack the last commits, which takes a second acceptance.
	for _, n := range h.Nodes[1:] {
		h.list(n, copies)
	}
	for _, kind := range databases {
		h.awaitOutput("alerts list", "ambiguous_primary .* participant "+kind+": its agents reach a logical copy")
		h.awaitOutput("participants accept "+kind, "is chosen, but it may lack commits")
		h.awaitOutput("participants accept "+kind+" --accept-loss", kind+" continues")
	}
	h.awaitAll()
}

// A restored copy that lists the original's databases leaves them alone until an operator attaches them.
func TestNodesOfARestoredCopy(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	original := planHosting(t)
	for _, n := range original.Nodes {
		original.list(n, original.entry(n, pg))
	}
	original.StartAll()
	original.awaitEndpoints(pg, 3, 3)
	file := filepath.Join(t.TempDir(), "backup")
	original.awaitOutput("cluster backup "+file, "Verified and saved")
	for _, n := range original.Nodes { // the backup does not know this database
		original.list(n, original.entry(n, pg)+original.entry(n, maria))
	}
	original.awaitAll()
	original.awaitBinding()

	restored := planNodes(t)
	restored.awaitOutput("cluster restore "+file+" --id n1 --data-dir "+filepath.Join(restored.Dir, "n1"), "Restored")
	for _, n := range restored.Nodes {
		restored.Restart(n.Process)
	}
	var advice []string
	for _, kind := range databases {
		advice = append(advice, restored.awaitOutput("doctor", "participants add "+kind+" --endpoint n1@[0-9.:]+"))
	}
	original.commitBothKinds()

	must(t, original.Close())
	for _, command := range advice {
		restored.awaitOutput(command, "active")
	}
	restored.awaitAll()
	restored.marks = original.marks
	restored.commitBothKinds()
}

// Nodes that list another cluster's databases by mistake write nothing there, before or after their bootstrap.
func TestNodesRefuseDatabasesOfAnotherCluster(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	owner := startHosting(t)
	stranger := planNodes(t)
	owner.commitBothKinds()
	for _, n := range stranger.Nodes {
		stranger.list(n, stranger.entry(n, pg)+"other-"+stranger.entry(n, pg)+"other-"+stranger.entry(n, maria))
	}
	stranger.StartAll()
	for _, name := range []string{pg, "other-" + pg, "other-" + maria} {
		stranger.awaitOutput("doctor", "database "+name+": .*belongs to another cluster.*Nothing was changed")
	}

	rows, err := dbs[pg].text(within(t), "SELECT name FROM concordat.participant")
	must(t, err)
	if want := []string{pg}; !slices.Equal(rows, want) {
		t.Errorf("the participants are %q, want %q", rows, want)
	}
	owner.commitBothKinds()
}

// A database has a wrong name in a node's list for a while. That must leave nothing behind.
func TestNodesRefuseAWrongName(t *testing.T) {
	h := startHosting(t)
	n := h.Nodes[0]
	h.list(n, "wrong-"+h.entry(n, pg)+"wrong-"+h.entry(n, maria))
	for _, kind := range databases {
		h.awaitOutput("doctor", "database wrong-"+kind+": .*has no participant wrong-"+kind+", only "+kind)
	}
	h.commitBothKinds()

	h.list(n, h.entry(n, pg)+h.entry(n, maria))
	h.awaitAll()
	h.commitBothKinds()
}

// All nodes return with older copies of their disks. No agent has survived, so only the databases can reveal that.
func TestNodesWithOlderDisks(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	h := startHosting(t)
	copies := t.TempDir()
	for _, n := range h.Nodes { // one at a time, so that the term stays: a later term would reveal the loss by itself
		must(t, n.Pause())
		must(t, os.CopyFS(filepath.Join(copies, n.ID), os.DirFS(filepath.Join(h.Dir, n.ID))))
		must(t, n.Resume())
	}

	floor := func() []string {
		rows, err := dbs[pg].text(within(t), "SELECT floor::text FROM concordat.participant")
		must(t, err)
		return rows
	}
	h.commit(h.prepare(receipt.MaxTimeout))
	before := floor()
	h.commit(h.prepare(receipt.MaxTimeout))
	eventually.True(t, "the database has stored a later floor", func() bool { return !slices.Equal(before, floor()) })

	for _, n := range h.Nodes {
		h.Kill(n.Process)
		must(t, os.RemoveAll(filepath.Join(h.Dir, n.ID)))
		must(t, os.Rename(filepath.Join(copies, n.ID), filepath.Join(h.Dir, n.ID)))
	}
	for _, n := range h.Nodes {
		h.Restart(n.Process)
	}
	h.awaitOutput("alerts list", "history_lost")
	h.awaitAll()
	if generation := h.status().GetGeneration(); generation != 2 {
		t.Errorf("six agents have reported one loss, and the generation is %d, want 2", generation)
	}
}
