//go:build soak

package failover

import (
	"database/sql"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/skip"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// TestDisaster follows docs/operate/new-cluster.md and restore-database.md, which an operator needs when there is no
// proper backup. The numbers of the steps are those of the pages.
func TestDisaster(t *testing.T) {
	testgroup.Backups(t)
	procedures := []struct {
		name string
		run  func(*system, *soleServer)
	}{
		{"new-cluster", startNewCluster},
		{"whole-dump", restoreWholeDump},
		{"dump-without-concordat", restoreDumpWithoutConcordat},
	}

	for i, e := range []engine{postgresEngine{}, mysqlEngine{newMariaDB}, mysqlEngine{newMySQL}} {
		for j, p := range procedures {
			t.Run([]string{"postgres", "mariadb", "mysql"}[i]+"/"+p.name, func(t *testing.T) {
				t.Parallel()
				agentsInNodes := (i+j+int(seed.Value%2))%2 == 0
				t.Log("agents in the nodes:", agentsInNodes)

				server := startSoleServer(t, e)
				sole := setup{start: func(*testing.T, bool) group { return server }}
				p.run(start(t, sole, agentsInNodes, options{agentDSN: server.agentDSN}), server)
			})
		}
	}
}

// All nodes lose their data while transfers have committed in only one database, and another is undecided.
func startNewCluster(s *system, server *soleServer) {
	s.settle()
	finishUndecided := s.prepareSlowTransfer()
	committed := s.keepPrepared()

	// Step 1. The application keeps running, but cannot reach bank, so it commits nothing there.
	s.killConcordat()
	s.app.move("127.0.0.1:1")
	s.app.disconnect()
	committed.release()
	go finishUndecided()
	for _, n := range s.Nodes {
		must(s.t, os.RemoveAll(filepath.Join(s.Dir, n.ID)))
	}

	// Steps 2 to 5. A marker names the run of the interactive transfer. The id is enough for the submitted one.
	marker := awaitRow(s.t, s.directBooks, "SELECT branch FROM concordat.marker WHERE branch LIKE '"+committed.ids[0]+":%'")["branch"]
	run := strings.Join(strings.Split(marker, ":")[:2], ":")
	for _, branch := range s.prepared(s.kind(), s.admin()) {
		if name := branch["gid"] + branch["data"]; strings.HasPrefix(name, run) || strings.Contains(name, committed.ids[1]) {
			execute(s.t, s.admin(), server.commitPrepared(s.t, branch))
		}
	}

	// Steps 6 and 7.
	booksAt, err := booksServer()
	must(s.t, err)
	booksName := value(s.t, s.directBooks, "current_database()")
	for _, dsn := range []string{server.adminDSN(), booksAt.AdminDSN(booksName)} {
		administer(s.t, dsn, "database", "remove", "--force")
	}
	server.setUp()
	must(s.t, booksAt.Setup(within(s.t), booksName, schema.Options{AgentUser: booksName}))

	for _, p := range s.Processes() {
		s.Restart(p)
	}
	s.run("cluster", "bootstrap")
	must(s.t, s.Ready(within(s.t)))
	s.Client, err = s.Cluster.Cluster.Client() // a client stays with the cluster that it has first reached
	must(s.t, err)
	defer s.Client.Close()
	s.app.move(s.target)
	s.startApplication(s.dsn(s.app.String()), booksAt.DSN(booksName, booksName))
	s.awaitCommits()

	// The audit would also find the rows of the undecided transfer.
	s.wantAllTransfers()
	s.awaitNoAlert()
	s.wantWorking()
}

// bank is lost, and is restored from an older dump that has Concordat's tables.
func restoreWholeDump(s *system, server *soleServer) {
	s.restoreOlderDump(server, true)

	if s.kind() == "postgres" {
		s.awaitAlert(ambiguousPrimary)
		for range 2 {
			if _, err := s.try("participants", "accept", bank); err == nil {
				s.t.Fatal("the choice of a server has accepted its loss too")
			}
		}
	}
	s.awaitAlert(lostCommits)
	list := s.listLostCommits()

	s.accept()
	s.startLoad()
	s.wantExactly(list)
	s.awaitNoAlert()
}

// The same with a dump of only the application's tables. Nothing lists the finished commits that are lost.
func restoreDumpWithoutConcordat(s *system, server *soleServer) {
	s.restoreOlderDump(server, false)

	if agent := s.Participants[bank]; agent != nil {
		eventually.True(s.t, "the agent asks for a restart", func() bool { return strings.Contains(agent.Tail(2000), "restart a separate agent") })
		must(s.t, agent.Stop(cluster.Patience))
		s.Restart(agent.Process)
	}
	eventually.True(s.t, "the alert stale_endpoint fires", func() bool { return s.alert("stale_endpoint") != nil })
	if _, err := s.try("participants", "accept", bank); err == nil {
		s.t.Fatal("a new incarnation was accepted without --accept-loss")
	}
	s.run("participants", "accept", bank, "--accept-loss")

	s.startLoad()
	s.awaitCommits()
	if lost, listed := s.audit(), s.listLostCommits(); len(lost) == 0 || len(listed) > 0 {
		s.t.Errorf("bank lacks %d transfers, and the cluster lists %v", len(lost), listed)
	}

	// The decisions that were undelivered have found no branch.
	eventually.True(s.t, "the alert needs_operator fires", func() bool { return s.alert("needs_operator") != nil })
	eventually.True(s.t, "its transactions are acknowledged", func() bool {
		ids := s.alert("needs_operator").GetTransactions()
		for _, id := range ids {
			s.run("tx", "resolve", id, "--acknowledge")
		}
		return len(ids) == 0
	})
	s.awaitNoAlert()
	s.wantWorking()
}

// restoreOlderDump takes a dump under load, and commits more transfers. It loses the server while decisions are
// undelivered, and does steps 1 to 3.
func (s *system) restoreOlderDump(server *soleServer, withConcordat bool) {
	dump := server.dump(s.t, server.current, withConcordat)
	s.awaitCommits()
	committed := s.keepPrepared()
	must(s.t, server.current.Kill())
	committed.release()
	s.stopLoad()

	server.startEmpty()
	server.load(s.t, server.current, dump)
	server.setUp()
	s.follow()
}

// administer runs a command of a database's administrator.
func administer(t *testing.T, adminDSN string, args ...string) {
	t.Helper()
	command(t, "", "", slices.Concat([]string{"env", "CONCORDAT_ADMIN_DSN=" + adminDSN, cluster.Program("concordat")}, args)...)
}

const appUser, appPassword, agentPassword = "teller", "of-the-teller", "of-the-agent"

// soleServer is bank without a replica, so of the methods of group it has only those that describe it. As in production,
// the application and the agent are different users.
type soleServer struct {
	group
	engine
	t       *testing.T
	current *database.Server
	pool    *sql.DB // of the administrator, on current
}

func startSoleServer(t *testing.T, e engine) *soleServer {
	s := &soleServer{t: t, engine: e}
	s.startEmpty()
	s.setUp()
	return s
}

func (s *soleServer) startEmpty() {
	s.current = s.startServer(s.t)
	s.pool = open(s.t, s.kind(), s.adminDSN())
}

func (s *soleServer) setUp() {
	passwordFile := filepath.Join(s.t.TempDir(), "agent.password")
	must(s.t, os.WriteFile(passwordFile, []byte(agentPassword), 0o600))
	administer(s.t, s.adminDSN(), "database", "setup", "--allow-experimental-mariadb", "--app-user", appUser, "--agent-password-file", passwordFile)
	execute(s.t, s.pool, s.allowSubmitted())
}

func (s *soleServer) kind() string              { return s.engine.kind() }
func (s *soleServer) entrance() string          { return s.primary() }
func (s *soleServer) primary() string           { return s.current.Address() }
func (s *soleServer) admin() *sql.DB            { return s.pool }
func (s *soleServer) catchUp()                  {}
func (s *soleServer) dsn(address string) string { return s.dsnOf(appUser, appPassword, address) }

func (s *soleServer) agentDSN(address string) string {
	return s.dsnOf(schema.DefaultAgentUser, agentPassword, address)
}

func (s *soleServer) adminDSN() string {
	return s.dsnOf(s.adminUser(), s.current.Password(), s.primary())
}

// engine is what differs between the kinds of databases.
type engine interface {
	kind() string
	adminUser() string
	dsnOf(user, password, address string) string
	// startServer starts a server with the application's user, and an empty database bank.
	startServer(t *testing.T) *database.Server
	// allowSubmitted returns the statement that lets the agent write the application's tables.
	allowSubmitted() string
	// commitPrepared returns the statement that commits a branch which system.prepared has returned.
	commitPrepared(t *testing.T, branch map[string]string) string

	dump(t *testing.T, from *database.Server, withConcordat bool) (script string)
	load(t *testing.T, into *database.Server, script string)
}

type postgresEngine struct{}

func (postgresEngine) kind() string      { return "postgres" }
func (postgresEngine) adminUser() string { return "admin" }

func (postgresEngine) dsnOf(user, password, address string) string {
	return (&url.URL{Scheme: "postgres", User: url.UserPassword(user, password), Host: address, Path: "/" + bank}).String()
}

func (postgresEngine) startServer(t *testing.T) *database.Server {
	server, err := dbserver.StartPostgres(nil)
	must(t, err)
	closeWithTest(t, &server.Server, server.Close)
	execute(t, open(t, "postgres", server.AdminDSN("postgres")),
		"CREATE ROLE "+appUser+" LOGIN PASSWORD '"+appPassword+"'", "CREATE DATABASE "+bank+" OWNER "+appUser)
	return &server.Server
}

func (postgresEngine) allowSubmitted() string {
	return "ALTER DEFAULT PRIVILEGES FOR ROLE " + appUser + " GRANT ALL ON TABLES TO concordat_agent; GRANT ALL ON ALL TABLES IN SCHEMA public TO concordat_agent"
}

func (postgresEngine) commitPrepared(_ *testing.T, branch map[string]string) string {
	return "COMMIT PREPARED '" + branch["gid"] + "'"
}

func (e postgresEngine) dump(t *testing.T, from *database.Server, withConcordat bool) string {
	args := []string{"pg_dump", "--dbname", e.dsnOf(e.adminUser(), from.Password(), from.Address())}
	if !withConcordat {
		args = append(args, "--exclude-schema=concordat")
	}
	return command(t, "", "", args...)
}

// psql continues after an error.
func (e postgresEngine) load(t *testing.T, into *database.Server, script string) {
	command(t, "", "CREATE ROLE concordat_owner;\n"+script, "psql", "--no-psqlrc", "--dbname", e.dsnOf(e.adminUser(), into.Password(), into.Address()))
}

// mysqlEngine is MariaDB or MySQL.
type mysqlEngine struct {
	template func() (*dbserver.MariaDB, error)
}

func (mysqlEngine) kind() string      { return "mysql" }
func (mysqlEngine) adminUser() string { return "root" }

func (mysqlEngine) dsnOf(user, password, address string) string {
	return fmt.Sprintf("%s:%s@tcp(%s)/%s", user, password, address, bank)
}

func (e mysqlEngine) startServer(t *testing.T) *database.Server {
	template, err := e.template()
	skip.IfMissing(t, err)
	server := clone(t, template)
	execute(t, server.Admin(), "CREATE DATABASE "+bank, "CREATE USER "+appUser+" IDENTIFIED BY '"+appPassword+"'", "GRANT ALL ON "+bank+".* TO "+appUser)
	return &server.Server
}

func (mysqlEngine) allowSubmitted() string {
	return "GRANT SELECT, INSERT, UPDATE ON " + bank + ".* TO concordat_agent"
}

func (mysqlEngine) commitPrepared(t *testing.T, branch map[string]string) string {
	length, err := strconv.Atoi(branch["gtrid_length"])
	must(t, err)
	return fmt.Sprintf("XA COMMIT '%s', '%s', %s", branch["data"][:length], branch["data"][length:], branch["formatID"])
}

func (mysqlEngine) dump(t *testing.T, from *database.Server, withConcordat bool) string {
	args := []string{"--single-transaction", "--databases", bank}
	if withConcordat {
		args = append(args, "concordat_"+bank)
	}
	return command(t, from.Password(), "", mysqlClient(from, "mariadb-dump", "mysqldump", args...)...)
}

func (mysqlEngine) load(t *testing.T, into *database.Server, script string) {
	command(t, into.Password(), script, mysqlClient(into, "mariadb", "mysql")...)
}
