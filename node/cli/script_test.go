package cli

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/rogpeppe/go-internal/testscript"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/participant/tcc"
	"github.com/concordat-tx/concordat/test/cluster"
	"github.com/concordat-tx/concordat/test/dbserver"
)

// TestScript runs the scripts in two clusters of three nodes and two participants, seats
// and payments. Those in testdata/script run beside each other, so each has ids and, where
// it matters, participants of its own. Those in testdata/failover run after them, one after
// the other. Those in testdata/alone look at a whole cluster: they have the other one.
func TestScript(t *testing.T) {
	databases := sync.OnceValues(func() (*dbserver.Postgres, *dbserver.MariaDB) { return cluster.Databases(t) })
	t.Run("shared", func(t *testing.T) {
		t.Parallel()
		s := newStage(t, databases)
		t.Run("steady", func(t *testing.T) { testscript.Run(t, s.params("testdata/script")) })
		s.oneByOne(t, "testdata/failover/*.txtar")
	})
	t.Run("alone", func(t *testing.T) {
		t.Parallel()
		newStage(t, databases).oneByOne(t, "testdata/alone/*.txtar")
	})
}

// stage is what scripts act on.
type stage struct {
	*cluster.Cluster
	databases func() (*dbserver.Postgres, *dbserver.MariaDB)

	mu     sync.Mutex
	owners map[string]string // the script that uses a participant's name
}

func newStage(t *testing.T, databases func() (*dbserver.Postgres, *dbserver.MariaDB)) *stage {
	participants := []string{"seats", "payments"}
	c := cluster.Start(t, local.Config{Participants: participants, ServerArgs: []string{"--log-format", "json", "--alert-after", "1s"}})
	return &stage{Cluster: c, databases: databases, owners: map[string]string{"seats": "every script", "payments": "every script"}}
}

// oneByOne runs scripts in the order of their names.
func (s *stage) oneByOne(t *testing.T, pattern string) {
	files, err := filepath.Glob(pattern)
	if err != nil || len(files) == 0 {
		t.Fatalf("no scripts: %v", err)
	}
	for _, file := range files {
		t.Run("alone", func(t *testing.T) {
			p := s.params("")
			p.Files = []string{file}
			testscript.Run(t, p)
		})
	}
}

// command is a command of the scripts.
type command struct {
	usage string // its arguments; the last one may be repeated if it ends with …
	run   func(ts *testscript.TestScript, args []string)
}

func (s *stage) params(dir string) testscript.Params {
	commands := map[string]func(*testscript.TestScript, bool, []string){}
	for name, c := range map[string]command{
		"exits":       {"STATUS PROGRAM…", exits},
		"until":       {"PATTERN PROGRAM…", until},
		"freeaddress": {"VARIABLE", func(ts *testscript.TestScript, args []string) { ts.Setenv(args[0], freeAddress(s.T)) }},
		"participant": {"start|kill NAME", s.participant},
		"service":     {"start|show NAME", s.service},
		"stubborn":    {"start|relent NAME", s.stubborn},
		"node":        {"start|kill ID", s.node},
		"leader":      {"VARIABLE VARIABLE", s.leader},
		"postgres":    {"NAME", s.postgres},
		"mariadb":     {"NAME", s.mariaDB},
		"sql":         {"DSN STATEMENT", func(ts *testscript.TestScript, args []string) { execute(ts, "pgx", args[0], args[1]) }},
	} {
		commands[name] = func(ts *testscript.TestScript, neg bool, args []string) {
			n := len(strings.Fields(c.usage))
			if neg || len(args) < n || len(args) > n && !strings.HasSuffix(c.usage, "…") {
				ts.Fatalf("usage: %s %s", name, c.usage)
			}
			if strings.HasSuffix(c.usage, "NAME") {
				s.claim(ts, args[n-1])
			}
			c.run(ts, args)
		}
	}
	return testscript.Params{
		Dir:                 dir,
		RequireExplicitExec: true,
		RequireUniqueNames:  true,
		UpdateScripts:       *update,
		Cmds:                commands,
		Setup: func(env *testscript.Env) error {
			env.Setenv(nodesVariable, strings.Join(s.Addresses(), ","))
			env.Setenv("USER", "ann")
			env.Setenv("PATH", filepath.Dir(cluster.Program("concordat"))+string(os.PathListSeparator)+env.Getenv("PATH"))
			env.Values["things"] = map[string]any{}
			return nil
		},
	}
}

// things are what a script's commands have made, by name.
func things(ts *testscript.TestScript) map[string]any { return ts.Value("things").(map[string]any) }

// claim takes a participant's name for a script. Two scripts that use one name
// disturb each other only when they happen to run at once; this fails always.
func (s *stage) claim(ts *testscript.TestScript, name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch owner, taken := s.owners[name]; {
	case !taken:
		s.owners[name] = ts.Name()
	case owner != ts.Name():
		ts.Fatalf("%s: script %s uses this name, too; scripts run beside each other in one cluster", name, owner)
	}
}

// exits runs a program that must end with a status. The JSON of concordat is checked.
func exits(ts *testscript.TestScript, args []string) {
	want, err := strconv.Atoi(args[0])
	ts.Check(err)
	if got := statusOf(ts, args[1:]); got != want {
		ts.Fatalf("exit status %d, want %d", got, want)
	}
	checkJSON(ts, want, args[1:])
}

func statusOf(ts *testscript.TestScript, args []string) int {
	err := ts.Exec(args[0], args[1:]...)
	if err == nil {
		return 0
	}
	exit, ok := errors.AsType[*exec.ExitError](err)
	if !ok {
		ts.Fatalf("%s: %v", args[0], err)
	}
	return exit.ExitCode()
}

// until repeats a program until its output holds a pattern.
func until(ts *testscript.TestScript, args []string) {
	pattern, err := regexp.Compile("(?m)" + args[0])
	ts.Check(err)
	for deadline := time.Now().Add(cluster.Patience); ; time.Sleep(50 * time.Millisecond) {
		statusOf(ts, args[1:])
		if pattern.MatchString(ts.ReadFile("stdout") + ts.ReadFile("stderr")) {
			return
		}
		if time.Now().After(deadline) {
			ts.Fatalf("not within %s: %q", cluster.Patience, args[0])
		}
	}
}

// participant starts or kills a KV participant, as a child process. Its address is in $NAME.
func (s *stage) participant(ts *testscript.TestScript, args []string) {
	name := args[1]
	p, _ := things(ts)[name].(*local.Process)
	if args[0] == "kill" {
		ts.Check(p.Kill())
		return
	}
	if p == nil {
		address := freeAddress(s.T)
		ts.Setenv(name, address)
		p = local.NewProcess(name, cluster.Program("concordat"), ts.Getenv("WORK"), []string{
			"participant", "kv", "--name", name, "--listen", address, "--data-dir", filepath.Join(ts.Getenv("WORK"), name),
			"--nodes", strings.Join(s.Addresses(), ","),
		}, nil)
		things(ts)[name] = p
		ts.Defer(func() { _ = p.Stop(cluster.Patience) })
	}
	ts.Check(p.Start())
	awaitReachable(ts, name)
}

func awaitReachable(ts *testscript.TestScript, name string) {
	until(ts, []string{"^" + name + " +kv +active +yes", "concordat", "participants", "list"})
}

// stubborn votes and does not take the decision until it relents.
type stubborn struct {
	*kv.Store
	relents atomic.Bool
}

func (s *stubborn) Commit(ctx context.Context, ref participant.Ref) (participant.Settlement, error) {
	if !s.relents.Load() {
		return participant.Settlement{}, errors.New("not now")
	}
	return s.Store.Commit(ctx, ref)
}

// stubborn starts a stubborn participant in this process, or makes it relent.
func (s *stage) stubborn(ts *testscript.TestScript, args []string) {
	name := args[1]
	if args[0] == "relent" {
		things(ts)[name].(*stubborn).relents.Store(true)
		return
	}
	store, err := kv.Open(filepath.Join(ts.Getenv("WORK"), name), kv.Options{Name: name, Logger: hclog.NewNullLogger()})
	ts.Check(err)
	p := &stubborn{Store: store}
	things(ts)[name] = p
	ctx, cancel := context.WithCancel(context.Background())
	var serving sync.WaitGroup
	serving.Go(func() {
		_ = participant.Serve(ctx, participant.Service{ // an error shows below: it is not registered
			Config: participant.Config{Name: name, ResourceManager: p}, Nodes: s.Addresses(), Listen: "127.0.0.1:0",
		})
	})
	ts.Defer(func() {
		cancel()
		serving.Wait()
		_ = store.Close()
	})
	awaitReachable(ts, name)
}

// tccService is a service over HTTP. It reserves everything, unless the payload says no.
type tccService struct {
	secret tcc.Secret

	mu    sync.Mutex // guards calls
	calls []string   // each with the transaction's id
}

func (s *tccService) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err := errors.Join(err, s.secret.Verify(r, body, time.Now())); err != nil {
		http.Error(w, err.Error(), http.StatusUnauthorized)
		return
	}
	if r.URL.Path == "/try" && strings.Contains(string(body), "no") {
		http.Error(w, "not today", http.StatusConflict)
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calls = append(s.calls, strings.Split(r.Header.Get(tcc.HeaderBranch), "/")[2]+r.URL.Path)
	fmt.Fprint(w, `{"seat":"12A"}`)
}

// service starts a service with the secret of the file "secret", at the address $NAME, or
// prints the calls that it has accepted.
func (s *stage) service(ts *testscript.TestScript, args []string) {
	name := args[1]
	if args[0] == "show" {
		service := things(ts)[name].(*tccService)
		service.mu.Lock()
		defer service.mu.Unlock()
		fmt.Fprintln(ts.Stdout(), strings.Join(slices.Compact(service.calls), "\n"))
		return
	}
	secret, err := tcc.ReadSecret(filepath.Join(ts.Getenv("WORK"), "secret"))
	ts.Check(err)
	service := &tccService{secret: secret}
	server := httptest.NewServer(service)
	things(ts)[name] = service
	ts.Setenv(name, server.URL)
	ts.Defer(server.Close)
}

func within(ts *testscript.TestScript) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Patience)
	ts.Defer(cancel)
	return ctx
}

// node kills or starts a node.
func (s *stage) node(ts *testscript.TestScript, args []string) {
	i := slices.IndexFunc(s.Nodes, func(n *local.Node) bool { return n.ID == args[1] })
	if args[0] == "start" {
		ts.Check(s.Nodes[i].Start())
	} else {
		ts.Check(s.Nodes[i].Kill())
	}
}

// leader sets variables to the node that leads and one that does not.
func (s *stage) leader(ts *testscript.TestScript, args []string) {
	leader, err := s.AwaitLeader(within(ts))
	ts.Check(err)
	ts.Setenv(args[0], leader.ID)
	for _, n := range s.Nodes {
		if n != leader && n.Running() {
			ts.Setenv(args[1], n.ID)
		}
	}
}

var createAccounts = []string{
	"CREATE TABLE acct (id VARCHAR(20) PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0))", "INSERT INTO acct VALUES ('ann', 100), ('bob', 0)",
}

// postgres makes a database with a table of accounts. Its address is in $NAME.
func (s *stage) postgres(ts *testscript.TestScript, args []string) {
	server, _ := s.databases()
	name, err := server.NewDatabase(within(ts))
	ts.Check(err)
	ts.Setenv(args[0], server.DSN(name, name))
	ts.Setenv(args[0]+"_password", server.Password())
	execute(ts, "pgx", server.DSN(name, name), createAccounts...)
}

// mariaDB does the same with MariaDB, and adds a table without transactions.
func (s *stage) mariaDB(ts *testscript.TestScript, args []string) {
	_, server := s.databases()
	dsn, err := server.Create(within(ts))
	ts.Check(err)
	ts.Setenv(args[0], dsn)
	ts.Setenv(args[0]+"_password", server.Password())
	execute(ts, "mysql", dsn, append(slices.Clip(createAccounts), "CREATE TABLE oldlog (line TEXT) ENGINE=MyISAM")...)
}

// execute executes statements in a database.
func execute(ts *testscript.TestScript, driver, dsn string, statements ...string) {
	db, err := sql.Open(driver, dsn)
	ts.Check(err)
	defer func() { _ = db.Close() }()
	for _, s := range statements {
		_, err = db.ExecContext(within(ts), s)
		ts.Check(err)
	}
}
