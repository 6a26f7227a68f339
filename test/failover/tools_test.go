//go:build soak

package failover

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/testgroup"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// TestVendorTools runs the vendors' maintenance tools over whole databases, under load, and kills callers and leaders
// meanwhile (P17). Each tool must finish, and commits must resume without a command.
func TestVendorTools(t *testing.T) {
	testgroup.VendorTools(t)
	for i, server := range []setup{{name: "postgres", start: startPostgres}, {name: "mariadb", start: startMariaDB}, {name: "mysql", start: startMySQL}} {
		t.Run(server.name, func(t *testing.T) {
			agentsInNodes := (i+int(seed.Value%2))%2 == 1
			t.Log("agents in the nodes:", agentsInNodes)
			alertSooner := []string{"--alert-after=20s"}
			o := options{agentArgs: alertSooner}
			if agentsInNodes {
				o = options{serverArgs: alertSooner}
			}
			s := start(t, server, agentsInNodes, o)

			password, tools := s.vendorTools()
			for _, tool := range tools {
				for try := 1; !s.runToolWithKills(password, tool); try++ {
					if try == 3 {
						t.Fatalf("%s has blocked the agent %d times in a row", tool[0], try)
					}
				}
			}
			s.catchUp() // no tool may hang the replica
			s.blockAnAdmission()

			s.wantNothingLost()
			if inBank := s.ledger(open(t, s.kind(), s.dsn(s.primary()))); !maps.Equal(inBank, s.ledger(s.directBooks)) {
				t.Error("the ledgers differ in a transfer of a killed caller")
			}
		})
	}
}

// vendorTools returns the command lines for bank's server, and the administrator's password.
func (s *system) vendorTools() (password string, tools [][]string) {
	if g, ok := s.group.(*postgresGroup); ok {
		login := []string{"--host=127.0.0.1", fmt.Sprint("--port=", g.current.Port()), "--username=" + value(s.t, g.admin(), "current_user"), g.database}
		for _, tool := range [][]string{{"vacuumdb", "--full"}, {"reindexdb"}, {"pg_dump", "--file=" + filepath.Join(s.Dir, "dump")}} {
			tools = append(tools, append(tool, login...))
		}
		return g.current.Password(), tools
	}

	g := s.group.(*mysqlGroup)
	client := func(mariaDB, mySQL string, args ...string) []string {
		return mysqlClient(&g.current.Server, mariaDB, mySQL, append(args, "--databases", "concordat_"+g.database, g.database)...)
	}

	// The manual advises these statements instead of mysqlcheck --optimize.
	script := "--execute="
	for _, table := range query(s.t, g.admin(), "SELECT concat(table_schema, '.', table_name) AS name FROM information_schema.tables WHERE table_schema LIKE '%"+g.database+"'") {
		script += g.rebuild(table["name"]) + "; ANALYZE TABLE " + table["name"] + ";"
	}

	toFile := "--result-file=" + filepath.Join(s.Dir, "dump")
	return g.current.Password(), [][]string{
		mysqlClient(&g.current.Server, "mariadb", "mysql", script),
		client("mariadb-dump", "mysqldump", toFile),
		client("mariadb-dump", "mysqldump", toFile, "--single-transaction", "--master-data"),
	}
}

// rebuild returns the statement that docs/operate/maintenance.md allows for rebuilding a table on this server.
func (g *mysqlGroup) rebuild(table string) string {
	if g.current.IsMySQL() {
		return "ALTER TABLE " + table + " FORCE"
	}
	return "ALTER TABLE " + table + " FORCE, LOCK=SHARED"
}

var (
	prepareOfBranch = regexp.MustCompile(`(?i)PREPARE TRANSACTION|XA PREPARE`)
	// failedTable is how ANALYZE TABLE reports a failure. The client exits with 0 all the same.
	failedTable = regexp.MustCompile(`(?i)\terror\t`)
)

// runToolWithKills reports false if the tool has met a documented exception, and was cancelled as the alert advises.
func (s *system) runToolWithKills(password string, tool []string) (finished bool) {
	s.leaveOrphan() // the tool will have to wait for it

	var output strings.Builder
	cmd := exec.CommandContext(cluster.Within(s.t, 3*cluster.Patience), tool[0], tool[1:]...)
	cmd.Env = append(os.Environ(), "PGPASSWORD="+password, "MYSQL_PWD="+password)
	cmd.Stdout = &output
	cmd.Stderr = &output
	started := time.Now()
	ended := make(chan error, 1)
	must(s.t, cmd.Start())
	go func() { ended <- cmd.Wait() }()

	for _, moment := range []*regexp.Regexp{commitOfBranch, prepareOfBranch} {
		leader := s.MustLead()
		s.Kill(leader.Process)
		s.MustLead()
		s.Restart(leader.Process)
		s.killCallerAt(moment)
	}

	for cancelled := false; ; {
		select {
		case err := <-ended:
			if !cancelled && (err != nil || failedTable.MatchString(output.String())) {
				s.t.Fatalf("%v: %v\n%s", tool, err, &output)
			}
			s.t.Logf("%s has ended; cancelled: %t", tool[0], cancelled)
			s.reportOutage(started)
			return !cancelled

		case <-time.After(time.Second):
			if summary := s.alert("blocked").GetSummary(); summary != "" && !cancelled {
				if !strings.Contains(summary, "entry") {
					s.t.Fatalf("%s blocks the agent, and that is no documented exception: %s", tool[0], summary)
				}
				s.cancelAsAdvised(summary)
				cancelled = true
			}
		}
	}
}

func (s *system) cancelAsAdvised(summary string) {
	s.t.Log(summary)
	execute(s.t, s.admin(), regexp.MustCompile(`run (.*?;)`).FindStringSubmatch(summary)[1])
}

// blockAnAdmission causes a documented exception: maintenance begins on a restarted server before the cluster has checked it.
func (s *system) blockAnAdmission() {
	s.settle()
	filter(s.agents, func([]byte) bool { return false })
	// The check must look for the marker of this commit, which no watermark covers.
	committed := make(chan request, 1)
	before := len(s.ledger(s.directBooks))
	go func() { committed <- s.request(interactive, s.bank) }()
	eventually.True(s.t, "books has the transfer", func() bool { return len(s.ledger(s.directBooks)) > before })
	s.leaveOrphan() // only an admitted server may roll it back
	s.crash()
	s.restart()

	rebuild := "VACUUM FULL concordat.marker"
	waiting := "SELECT pid FROM pg_locks WHERE NOT granted AND mode = 'AccessExclusiveLock'"
	if g, ok := s.group.(*mysqlGroup); ok {
		rebuild = g.rebuild("concordat_" + g.database + ".concordat_marker")
		waiting = "SELECT id FROM information_schema.processlist WHERE info LIKE 'ALTER%' AND time > 1"
	}
	query(s.t, s.admin(), waiting) // discards the broken connections
	ended := make(chan error, 1)
	go func() {
		_, err := s.admin().ExecContext(cluster.Within(s.t, 2*cluster.Patience), rebuild)
		ended <- err
	}()
	awaitRow(s.t, s.admin(), waiting)

	filter(s.agents, nil)
	s.cancelAsAdvised(s.awaitAlert("blocked").GetSummary())
	if <-ended == nil {
		s.t.Errorf("%s was not cancelled", rebuild)
	}
	<-committed
	s.startLoad()
}

func (s *system) leaveOrphan() {
	id := s.killCallerAt(prepareOfBranch)
	eventually.True(s.t, "the killed caller has left a branch", func() bool { return strings.Contains(fmt.Sprint(s.prepared(s.kind(), s.admin())), id) })
}

// killCallerAt starts a caller's process, and kills it just before a statement of its transfer reaches bank. The
// statement arrives, unless it is the commit. If a lock makes the transfer fail earlier, the caller exits by itself.
func (s *system) killCallerAt(statement *regexp.Regexp) (id string) {
	own := newAddress(s.t, s.target)
	number := s.work.NextNumber()
	id = fmt.Sprint("teller-killed-", number)
	job, err := json.Marshal(callerJob{
		Nodes: s.config.Nodes, Credentials: s.config.Credentials,
		BankKind: s.kind(), BankDSN: s.dsn(own.String()), BooksDSN: s.booksDSN, Number: number, ID: id,
	})
	must(s.t, err)
	program, err := os.Executable()
	must(s.t, err)

	ctx, kill := context.WithCancel(within(s.t))
	defer kill()
	var running sync.WaitGroup
	running.Add(1)
	filter([]*address{own}, func(message []byte) bool {
		if statement.Match(message) {
			kill()
			running.Wait()
		}
		return !commitOfBranch.Match(message)
	})

	cmd := exec.CommandContext(ctx, program)
	cmd.Env = append(os.Environ(), callerJobVariable+"="+string(job))
	output, err := cmd.CombinedOutput()
	running.Done()
	s.t.Logf("the caller has ended with %v %.200s", err, output)
	return id
}

const callerJobVariable = "TEST_CALLER_JOB"

// callerJob is one interactive transfer.
type callerJob struct {
	Nodes                                        []string
	ID, Credentials, BankKind, BankDSN, BooksDSN string
	Number                                       int
}

// With callerJobVariable, the test's program is the caller of killCallerAt.
func init() {
	var job callerJob
	if json.Unmarshal([]byte(os.Getenv(callerJobVariable)), &job) == nil {
		log.Fatal("the transfer has returned: ", job.run())
	}
}

func (j callerJob) run() error {
	client, err := concordat.NewClient(concordat.Config{Nodes: j.Nodes, Credentials: j.Credentials})
	if err != nil {
		return err
	}
	bankPool, err := sql.Open(drivers[j.BankKind], j.BankDSN)
	if err != nil {
		return err
	}
	booksPool, err := sql.Open(drivers["postgres"], j.BooksDSN)
	if err != nil {
		return err
	}

	work := &workload.Load{Client: client, Participants: []string{bank, books}, Accounts: accounts}
	pools := map[string]*sql.DB{bank: concordat.WrapDB(bankPool), books: concordat.WrapDB(booksPool)}
	return work.Transfer(context.Background(), interactive, j.Number, pools, concordat.WithID(j.ID), concordat.WithTimeout(runTimeout)).Err
}
