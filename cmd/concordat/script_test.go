package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"log/slog"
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

	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"
	"github.com/rogpeppe/go-internal/testscript"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/tcc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// TestScript runs the scripts against two clusters, each with three nodes and the participants seats and
// payments. testdata/script runs concurrently on the first cluster, so each script needs its own ids and
// participant names; testdata/failover follows sequentially. testdata/alone inspects the whole cluster and runs
// sequentially on the second.
func TestScript(t *testing.T) {
	t.Run("shared", func(t *testing.T) {
		t.Parallel()
		s := newFixture(t)
		t.Run("steady", func(t *testing.T) { testscript.Run(t, s.params("testdata/script")) })
		s.runSequentially(t, "testdata/failover/*.txtar")
	})
	t.Run("alone", func(t *testing.T) {
		t.Parallel()
		newFixture(t).runSequentially(t, "testdata/alone/*.txtar")
	})
}

// fixture holds the cluster and databases that scripts use.
type fixture struct {
	*cluster.Cluster
	databases func() (*dbserver.Postgres, *dbserver.MariaDB)

	mu     sync.Mutex
	owners map[string]string // the script that uses a participant's name
}

// newFixture gives each cluster its own database servers, because census and doctor see all databases of a server.
func newFixture(t *testing.T) *fixture {
	databases := sync.OnceValues(func() (*dbserver.Postgres, *dbserver.MariaDB) { return cluster.Databases(t) })
	participants := []string{"seats", "payments"}
	// The longer timeouts of --wan keep a stall of the machine from causing an election, in which a command can lose its answer.
	args := []string{"--log-format", "json", "--alert-after", "1s", "--wan"}
	c := cluster.Start(t, localcluster.Config{Participants: participants, ServerArgs: args})
	return &fixture{Cluster: c, databases: databases, owners: map[string]string{"seats": "every script", "payments": "every script"}}
}

// runSequentially runs scripts in the order of their names.
func (s *fixture) runSequentially(t *testing.T, pattern string) {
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

// command is a custom testscript command.
type command struct {
	usage string // its arguments; the last one may be repeated if it ends with …
	run   func(ts *testscript.TestScript, args []string)
}

func (s *fixture) params(dir string) testscript.Params {
	commands := map[string]func(*testscript.TestScript, bool, []string){}
	for name, c := range map[string]command{
		"exits": {"STATUS PROGRAM…", exits},
		"until": {"PATTERN PROGRAM…", until},
		"capture": {"VARIABLE", func(ts *testscript.TestScript, args []string) {
			ts.Setenv(args[0], strings.TrimSpace(ts.ReadFile("stdout")))
		}},
		"freeaddress": {"VARIABLE", func(ts *testscript.TestScript, args []string) { ts.Setenv(args[0], freeAddress(s.T)) }},
		"participant": {"start|kill NAME", s.participant},
		"service":     {"start|show NAME", s.service},
		"failing":     {"start|recover NAME", s.failing},
		"sluggish":    {"NAME", s.sluggish},
		"node":        {"start|kill ID", s.node},
		"leader":      {"VARIABLE VARIABLE", s.leader},
		"deadlock":    {"ID", s.reportDeadlock},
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
			env.Setenv(config.NodesVariable, strings.Join(s.Addresses(), ","))
			env.Setenv(auth.Variable, string(s.Credentials))
			env.Setenv("PATH", filepath.Dir(cluster.Program("concordat"))+string(os.PathListSeparator)+env.Getenv("PATH"))
			env.Values["resources"] = map[string]any{}
			env.Values["t"] = env.T()
			return nil
		},
	}
}

// reportDeadlock reports a rollback, as a library does.
func (s *fixture) reportDeadlock(ts *testscript.TestScript, args []string) {
	report := &pb.Report{Name: "checkout", Retries: 2, Failure: pb.Report_DEADLOCK, Participant: "seats"}
	report.Calls = []*pb.Report_Call{{Service: "mail:8080"}, {Service: "seats", Status: 409}}
	report.OmittedCalls = 3
	_, err := s.Client.Report(s.T.Context(), &pb.ReportRequest{Id: args[0], Report: report})
	ts.Check(err)
}

// servers returns the database servers. If they are not installed, only this script is skipped.
func (s *fixture) servers(ts *testscript.TestScript) (*dbserver.Postgres, *dbserver.MariaDB) {
	skip.IfMissing(ts.Value("t").(testing.TB), dbserver.Installed())
	return s.databases()
}

// resources returns the participants and services that a script has started, by name.
func resources(ts *testscript.TestScript) map[string]any {
	return ts.Value("resources").(map[string]any)
}

// claim reserves a participant name for a script, so that a name clash fails every time instead of flaking.
func (s *fixture) claim(ts *testscript.TestScript, name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch owner, taken := s.owners[name]; {
	case !taken:
		s.owners[name] = ts.Name()
	case owner != ts.Name():
		ts.Fatalf("%s: script %s also uses this name in the same cluster", name, owner)
	}
}

// exits runs a program and checks its exit status, and the fields of any JSON that concordat prints.
func exits(ts *testscript.TestScript, args []string) {
	want, err := strconv.Atoi(args[0])
	ts.Check(err)
	r := runProgram(ts, args[1:])
	r.publish(ts)
	if r.status != want {
		ts.Fatalf("exit status %d, want %d", r.status, want)
	}
	checkJSON(ts, r, args[1:])
}

// runProgram runs a program. It runs concordat in this process, which is much cheaper. A command that needs the
// script's directory or standard input must be written as 'env concordat'.
func runProgram(ts *testscript.TestScript, args []string) result {
	if args[0] == "concordat" {
		return runWith(within(ts), ts.Getenv, args[1:])
	}
	status := 0
	err := ts.Exec(args[0], args[1:]...)
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		status = exit.ExitCode()
		err = nil
	}
	ts.Check(err)
	return result{status, ts.ReadFile("stdout"), ts.ReadFile("stderr")}
}

// publish makes r the output that the next lines of the script check.
func (r result) publish(ts *testscript.TestScript) {
	fmt.Fprint(ts.Stdout(), r.stdout)
	fmt.Fprint(ts.Stderr(), r.stderr)
}

// pollInterval is the pause before a command is repeated.
const pollInterval = 100 * time.Millisecond

// until repeats a program until its output matches a pattern. A number before the pattern is the exit status to
// wait for as well. Use it instead of exits for commands that give a node or participant only a moment to answer.
func until(ts *testscript.TestScript, args []string) {
	want, err := strconv.Atoi(args[0])
	anyStatus := err != nil
	if !anyStatus {
		args = args[1:]
	}
	pattern, err := regexp.Compile("(?m)" + args[0])
	ts.Check(err)
	for deadline := time.Now().Add(cluster.Patience); ; time.Sleep(pollInterval) {
		r := runProgram(ts, args[1:])
		if pattern.MatchString(r.stdout+r.stderr) && (anyStatus || r.status == want) {
			r.publish(ts)
			checkJSON(ts, r, args[1:])
			return
		}
		if time.Now().After(deadline) {
			ts.Fatalf("timed out after %s waiting for %q in:\n%s%s", cluster.Patience, args[0], r.stdout, r.stderr)
		}
	}
}

// participant starts or kills a KV participant, as a child process. Its address is in $NAME, and the administrator's in $NAME_admin.
func (s *fixture) participant(ts *testscript.TestScript, args []string) {
	name := args[1]
	p, _ := resources(ts)[name].(*localcluster.Process)
	if args[0] == "kill" {
		ts.Check(p.Kill())
		return
	}
	if p == nil {
		address := freeAddress(s.T)
		ts.Setenv(name, address)
		p = localcluster.NewProcess(name, cluster.Program("concordat"), ts.Getenv("WORK"), []string{
			"agent", "kv", "--name", name, "--listen", address, "--data-dir", filepath.Join(ts.Getenv("WORK"), name),
			"--nodes", strings.Join(s.Addresses(), ","),
		}, nil)
		resources(ts)[name] = p
		ts.Defer(func() { _ = p.Stop(cluster.Patience) })
	}
	ts.Check(p.Start())
	awaitReachable(ts, name)
}

func awaitReachable(ts *testscript.TestScript, name string) {
	until(ts, []string{"^" + name + " +kv +active +yes", "concordat", "participants", "list"})
}

// failing is a participant that votes, but fails every Commit until recovered is set.
type failing struct {
	kv.Store
	recovered atomic.Bool
}

func (s *failing) Commit(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	if !s.recovered.Load() {
		return resource.Settlement{}, errors.New("not now")
	}
	return s.Store.Commit(ctx, ref)
}

// failing starts a failing participant in this process, or lets it recover.
func (s *fixture) failing(ts *testscript.TestScript, args []string) {
	name := args[1]
	if args[0] == "recover" {
		resources(ts)[name].(*failing).recovered.Store(true)
		return
	}
	s.serve(ts, name, func(store kv.Store) resource.Manager { return &failing{Store: store} })
}

// sluggish is a participant with a database, whose diagnosis never arrives in time.
type sluggish struct {
	kv.Store
	scriptEnded <-chan struct{}
}

func (sluggish) Census(context.Context) (*pb.CensusResponse, error) { return &pb.CensusResponse{}, nil }

func (s sluggish) Diagnose(context.Context) ([]*pb.Finding, error) {
	<-s.scriptEnded
	return nil, nil
}

// sluggish starts a sluggish participant in this process.
func (s *fixture) sluggish(ts *testscript.TestScript, args []string) {
	ended := make(chan struct{})
	s.serve(ts, args[0], func(store kv.Store) resource.Manager { return sluggish{store, ended} })
	ts.Defer(func() { close(ended) })
}

// serve runs a participant in this process until the script ends. wrap changes the behavior of its key-value store.
func (s *fixture) serve(ts *testscript.TestScript, name string, wrap func(kv.Store) resource.Manager) {
	store, err := kv.Open(context.Background(), kv.Options{Dir: filepath.Join(ts.Getenv("WORK"), name), Work: kv.Operations, Name: name, Logger: slog.New(slog.DiscardHandler)})
	ts.Check(err)
	p := wrap(store)
	resources(ts)[name] = p
	ctx, cancel := context.WithCancel(context.Background())
	var serving sync.WaitGroup
	serving.Go(func() {
		_ = agent.Serve(ctx, agent.Service{ // on error, awaitReachable fails
			Config: agent.Config{Name: name, ResourceManager: p}, Nodes: s.Addresses(), Listen: "127.0.0.1:0",
		})
	})
	ts.Defer(func() {
		cancel()
		serving.Wait()
		_ = store.Close()
	})
	awaitReachable(ts, name)
}

// tccService is an HTTP service that accepts every try whose payload does not contain "no".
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
func (s *fixture) service(ts *testscript.TestScript, args []string) {
	name := args[1]
	if args[0] == "show" {
		service := resources(ts)[name].(*tccService)
		service.mu.Lock()
		defer service.mu.Unlock()
		fmt.Fprintln(ts.Stdout(), strings.Join(slices.Compact(service.calls), "\n"))
		return
	}
	secret, err := tcc.ReadSecret(filepath.Join(ts.Getenv("WORK"), "secret"))
	ts.Check(err)
	service := &tccService{secret: secret}
	server := httptest.NewServer(service)
	resources(ts)[name] = service
	ts.Setenv(name, server.URL)
	ts.Defer(server.Close)
}

func within(ts *testscript.TestScript) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Patience)
	ts.Defer(cancel)
	return ctx
}

// node kills or starts a node.
func (s *fixture) node(ts *testscript.TestScript, args []string) {
	i := slices.IndexFunc(s.Nodes, func(n *localcluster.Node) bool { return n.ID == args[1] })
	if args[0] == "start" {
		ts.Check(s.Nodes[i].Start())
	} else {
		ts.Check(s.Nodes[i].Kill())
	}
}

// leader sets two variables to the ids of the leader and of a running follower.
func (s *fixture) leader(ts *testscript.TestScript, args []string) {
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

// postgres creates a database with a table of accounts. Its address is in $NAME, and the administrator's in $NAME_admin.
func (s *fixture) postgres(ts *testscript.TestScript, args []string) {
	server, _ := s.servers(ts)
	name, err := server.NewDatabase(within(ts))
	ts.Check(err)
	ts.Setenv(args[0], server.DSN(name, name))
	ts.Setenv(args[0]+"_admin", server.AdminDSN(name))
	ts.Setenv(args[0]+"_user", name)
	ts.Setenv(args[0]+"_password", server.Password())
	execute(ts, "pgx", server.DSN(name, name), createAccounts...)
}

// mariaDB is like postgres, and also creates a non-transactional table.
func (s *fixture) mariaDB(ts *testscript.TestScript, args []string) {
	_, server := s.servers(ts)
	dsn, err := server.Create(within(ts))
	ts.Check(err)
	ts.Setenv(args[0], dsn)
	ts.Setenv(args[0]+"_password", server.Password())
	execute(ts, "mysql", dsn, append(slices.Clip(createAccounts), "CREATE TABLE oldlog (line TEXT) ENGINE=MyISAM")...)
}

func execute(ts *testscript.TestScript, driver, dsn string, statements ...string) {
	db, err := sql.Open(driver, dsn)
	ts.Check(err)
	defer func() { _ = db.Close() }()
	for _, s := range statements {
		_, err = db.ExecContext(within(ts), s)
		ts.Check(err)
	}
}
