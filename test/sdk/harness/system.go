package harness

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// Identity is that of all test applications. Its grant covers every participant, and the ids that start with IDPrefix.
var Identity = auth.Identity{Role: auth.Client, Name: "suite"}

const IDPrefix = "suite-"

// ServiceName is the name of a test application, unless the test sets another.
const ServiceName = "orders"

// System is a cluster with its agents and databases.
type System struct {
	*cluster.Cluster
	Databases []*Database
	// ClientFile has the credentials of Identity. HTTP sends them.
	ClientFile string
	HTTP       *http.Client
}

// Start runs a cluster and the agents of the databases until the test ends. cfg.Participants may name KV participants.
func Start(t testing.TB, cfg localcluster.Config, databases ...*Database) *System {
	t.Helper()
	cfg.Databases = map[string]localcluster.Database{}
	for _, d := range databases {
		kind := "mysql"
		if d.Server.Engine == Postgres {
			kind = "postgres"
		}
		for _, name := range d.Participants {
			cfg.Participants = append(cfg.Participants, name)
			cfg.Databases[name] = localcluster.Database{Kind: kind, DSN: d.DSN, Args: d.AgentArgs}
		}
	}
	s := &System{Cluster: cluster.Start(t, cfg), Databases: databases}
	s.Reachable(len(cfg.Participants))
	for _, d := range databases {
		eventually.True(t, "database "+d.Name+" accepts branches", func() bool { return d.acceptsBranches(t) })
	}

	_, err := s.Client.SetGrant(cluster.Within(t, cluster.Patience), &pb.Grant{Identity: Identity.String(), Participants: []string{"*"}})
	must(t, err)
	credentials := certs.For(Identity)
	s.ClientFile = filepath.Join(s.Dir, "client.pem")
	must(t, os.WriteFile(s.ClientFile, credentials.PEM(), 0o600))
	s.HTTP = &http.Client{Transport: &http.Transport{TLSClientConfig: credentials.TLSConfig(), MaxIdleConnsPerHost: 64}}
	t.Cleanup(s.HTTP.CloseIdleConnections)
	return s
}

// URLs returns the URLs of the nodes.
func (s *System) URLs() (urls []string) {
	for _, n := range s.Nodes {
		urls = append(urls, s.URL(n))
	}
	return urls
}

// Audit waits until no database has a prepared branch or a marker that could be deleted.
func (s *System) Audit(t testing.TB) {
	t.Helper()
	for _, d := range s.Databases {
		var left []string
		if localcluster.Poll(cluster.Within(t, 2*cluster.Patience), func() bool {
			left = append(d.Prepared(t), d.Markers(t)...)
			return len(left) == 0
		}) != nil {
			t.Errorf("%d prepared branches or markers remain at %v, such as %s", len(left), d.Participants, left[0])
		}
	}
}

// App is a process of a test application. After Kill, Start and Ready run it again at the same URL.
type App struct {
	*localcluster.Process
	URL string
}

// starting limits how many applications start at a time. A dozen Spring applications that start together take
// minutes, and starve the cases beside them.
var starting = make(chan struct{}, 2)

// StartApp runs a test application until the test ends. env overrides its environment.
func (s *System) StartApp(t testing.TB, language, variant string, pools Pools, env ...string) *App {
	t.Helper()
	return StartApp(t, language, variant, pools, append(s.AppSettings(), env...)...)
}

// AppSettings returns the variables with which an application reaches the cluster.
func (s *System) AppSettings() []string {
	return []string{"CONCORDAT_HTTP_NODES=" + strings.Join(s.URLs(), ","), "CONCORDAT_CREDENTIALS=" + s.ClientFile}
}

// StartApp is System.StartApp for the cluster that env names.
func StartApp(t testing.TB, language, variant string, pools Pools, env ...string) *App {
	t.Helper()
	port := FreePort(t)
	command, env := AppCommand(t, language, variant, pools, port, env)
	a := &App{Process: NewProcess(t, "application", command, env, false), URL: fmt.Sprint("http://127.0.0.1:", port)}

	starting <- struct{}{}
	defer func() { <-starting }()
	must(t, a.Start())
	a.Ready(t)
	return a
}

// AppCommand returns the command that starts an application, and its variables. Those of extra take precedence.
func AppCommand(t testing.TB, language, variant string, pools Pools, port int, extra []string) (command, env []string) {
	t.Helper()
	command, err := BuildApp(language)
	must(t, err)
	return command, append([]string{
		fmt.Sprint("PORT=", port), "VARIANT=" + variant, "SERVICE_NAME=" + ServiceName, "POOLS=" + string(JSON(pools)),
		fmt.Sprintf("SPARE_PORTS=%d,%d", FreePort(t), FreePort(t)), KeysSetting,
	}, extra...)
}

// Ready waits until the application answers.
func (a *App) Ready(t testing.TB) {
	t.Helper()
	eventually.Within(t, 3*cluster.Patience, "the application answers", func() bool {
		must(t, a.Crashed())
		_, err := a.InUse(t.Context())
		return err == nil
	})
}

// InUse returns the number of connections that are taken from the application's pools.
func (a *App) InUse(ctx context.Context) (int, error) {
	m, err := Send(ctx, PlainClient, a.URL, &Message{Method: "GET", Path: "/pools"})
	if err != nil {
		return 0, err
	}
	var pools struct {
		InUse *int `json:"in_use"`
	}
	if json.Unmarshal(m.Body, &pools) != nil || pools.InUse == nil {
		return 0, fmt.Errorf("GET /pools: %v", m)
	}
	return *pools.InUse, nil
}

// Call returns a step that calls this application.
func (a *App) Call(steps ...Step) Step { return Call(a.URL+"/run", steps...) }

// Response is the response to a script. Report is empty if the library has replaced the response.
type Response struct {
	*Message
	Report
}

// Post sends a script. header may be nil.
func (a *App) Post(ctx context.Context, path string, header http.Header, steps ...Step) (Response, error) {
	m, err := Send(ctx, PlainClient, a.URL, &Message{Method: "POST", Path: path, Header: header, Body: ScriptBody(steps)})
	r := Response{Message: m}
	if err == nil {
		_ = json.Unmarshal(m.Body, &r.Report)
	}
	return r, err
}

// NewProcess returns a process that ends with the test, and whose log a failed test prints.
func NewProcess(t testing.TB, name string, command, env []string, asNobody bool) *localcluster.Process {
	p := localcluster.NewProcess(name, command[0], t.TempDir(), command[1:], env)
	p.Configure = func(cmd *exec.Cmd) {
		localcluster.KillWithParent(cmd.SysProcAttr)
		if asNobody {
			cmd.SysProcAttr.Credential = &syscall.Credential{Uid: 65534, Gid: 65534}
		}
	}
	t.Cleanup(func() {
		if err := p.Crashed(); err != nil {
			t.Error(err)
		}
		_ = p.Stop(5 * time.Second) // the exit status after SIGTERM differs between languages
		if t.Failed() {
			t.Logf("---- %s ----\n%s", name, p.Tail(16_000)) // a Java stack trace has its cause at the top
		}
	})
	return p
}

func AwaitListener(t testing.TB, p *localcluster.Process, address string) {
	t.Helper()
	eventually.True(t, p.Name+" listens", func() bool {
		must(t, p.Crashed())
		conn, err := net.Dial("tcp", address)
		return err == nil && conn.Close() == nil
	})
}

func FreePort(t testing.TB) int {
	t.Helper()
	port, reservation, err := localcluster.ReservePort()
	must(t, err)
	t.Cleanup(func() { _ = reservation.Close() })
	return port
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
