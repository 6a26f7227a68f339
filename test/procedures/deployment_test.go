//go:build soak

package procedures

import (
	"database/sql"
	"flag"
	"fmt"
	"maps"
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
	"github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/procedure"
)

var languages = flag.String("languages", "go", "the libraries for the procedures that change certificates or addresses, separated by commas, or all")

var must = branchtest.Must

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// deployment is what docs/operate/deploy.md builds, without systemd: three secured nodes with the agents of two databases.
type deployment struct {
	t         *testing.T
	dir       string // in which all commands run; the CA is in its subdirectory ca
	network   string
	program   string            // that the next node or agent runs
	hosts     map[string]string // of the nodes that the clients list
	processes map[string]*localcluster.Process

	seats, payments *database
	apps            map[string]*harness.App // by language
	appEnv          []string
}

// database has a user for the application, which is its Name, and another for its agents.
type database struct {
	*harness.Database
	participant, agent       string
	kind, adminDSN, agentDSN string
}

// deploy returns a working deployment with an application in Go.
func deploy(t *testing.T, engine harness.Engine) *deployment {
	d := plan(t, engine)
	d.launch("go")
	return d
}

// deployAll returns a working deployment with an application in each language.
func deployAll(t *testing.T) *deployment {
	d := plan(t, harness.Postgres)
	d.launch(allLanguages()...)
	return d
}

func allLanguages() []string {
	if *languages == "all" {
		return slices.Sorted(maps.Keys(harness.Languages))
	}
	return strings.Split(*languages, ",")
}

// onEachEngine runs the test of a procedure that concerns a database.
func onEachEngine(t *testing.T, test func(d *deployment)) {
	t.Parallel()
	for _, engine := range []harness.Engine{harness.Postgres, harness.MariaDB, harness.MySQL} {
		t.Run(string(engine), func(t *testing.T) { test(deploy(t, engine)) })
	}
}

// plan creates the credentials, and sets up the databases.
func plan(t *testing.T, engine harness.Engine) *deployment {
	t.Parallel()
	d := newDeployment(t)
	d.createCA("")

	server := harness.StartServer(t, engine)
	d.seats = d.newDatabase(server, "seats")
	d.payments = d.newDatabase(server, "payments")
	d.listDatabases(d.seats, d.payments)
	return d
}

// newDeployment returns three empty machines.
func newDeployment(t *testing.T) *deployment {
	network := cluster.Network(t)
	return &deployment{
		t: t, dir: t.TempDir(), network: network, program: cluster.Program("concordat"),
		hosts:     map[string]string{"n1": network + "1", "n2": network + "2", "n3": network + "3"},
		processes: map[string]*localcluster.Process{}, apps: map[string]*harness.App{},
	}
}

func (d *deployment) createCA(flags string) {
	d.run("rm -rf ca; concordat init --dir ca --nodes n1=%s,n2=%s,n3=%s %s", d.hosts["n1"], d.hosts["n2"], d.hosts["n3"], flags)
	d.run("concordat cert issue client shop")
}

func (d *deployment) newDatabase(server *harness.Server, participant string) *database {
	name, err := server.Process.NewEmptyDatabase(d.t.Context())
	must(d.t, err)
	db := d.openDatabase(server, name, participant)
	db.Define(d.t, "CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL)")
	d.setUp(db)
	return db
}

func (d *deployment) openDatabase(server *harness.Server, name, participant string) *database {
	db := &database{Database: &harness.Database{Server: server, Name: name}, participant: participant, agent: name + "_agent"}

	var err error
	switch s := server.Process.(type) {
	case *dbserver.Postgres:
		db.kind = "postgres"
		db.adminDSN = s.AdminDSN(name)
		db.agentDSN = fmt.Sprintf("postgres://%s@%s/%s", db.agent, s.Address(), name)
		db.DB, err = sql.Open("pgx", db.adminDSN)
	case *dbserver.MariaDB:
		db.kind = "mysql"
		db.adminDSN = s.AdminDSN(name)
		db.agentDSN = fmt.Sprintf("%s@tcp(%s)/%s", db.agent, s.Address(), name)
		db.DB, err = sql.Open("mysql", db.adminDSN)
	}
	must(d.t, err)
	d.t.Cleanup(func() { _ = db.Close() })
	return db
}

func (d *deployment) setUp(db *database) {
	d.run("CONCORDAT_ADMIN_DSN=%q concordat database setup --allow-experimental-mariadb --app-user %s --agent-user %s --agent-password-file %s.password",
		db.adminDSN, db.Name, db.agent, db.participant)
}

// listDatabases writes the nodes' list of databases, and reloads them.
func (d *deployment) listDatabases(databases ...*database) {
	var entries []string
	for _, db := range databases {
		entries = append(entries, fmt.Sprintf("%s: {%s: %q, password-file: %[1]s.password}", db.participant, db.kind, db.agentDSN))
	}
	must(d.t, os.WriteFile(filepath.Join(d.dir, "databases.yaml"), []byte("{"+strings.Join(entries, ", ")+"}"), 0o600))
	d.reload()
}

func (d *deployment) reload() {
	for _, p := range d.processes {
		if p.Running() {
			must(d.t, p.Signal(syscall.SIGHUP))
		}
	}
}

// launch starts the cluster and the applications.
func (d *deployment) launch(languages ...string) {
	d.createCluster()
	d.startApps(languages...)
	d.wantWorking()
}

func (d *deployment) startApps(languages ...string) {
	for _, language := range languages {
		variants := harness.Languages[language].Variants
		i := slices.IndexFunc(variants, func(v harness.Variant) bool { return slices.Contains(v.On, d.seats.Server.Engine) })
		d.apps[language] = harness.StartApp(d.t, language, variants[i].Name, d.pools(), d.appSettings()...)
	}
}

func (d *deployment) createCluster() {
	d.start("n1", "n2", "n3")
	d.run("concordat cluster bootstrap; concordat access grant client/shop --participant seats,payments")
}

func (d *deployment) pools() harness.Pools {
	return harness.Pools{A: d.seats.Pool(4), B: d.payments.Pool(4), Strict: d.seats.Pool(1)}
}

func (d *deployment) appSettings() []string {
	return append([]string{
		"CONCORDAT_HTTP_NODES=" + d.addresses("https://%s:7201"), "CONCORDAT_CREDENTIALS=" + filepath.Join(d.dir, "ca/client-shop.pem"),
	}, d.appEnv...)
}

func (d *deployment) addresses(format string) string {
	var list []string
	for _, host := range slices.Sorted(maps.Values(d.hosts)) {
		list = append(list, fmt.Sprintf(format, host))
	}
	return strings.Join(list, ",")
}

// restartApps gives the applications the current addresses, and further settings.
func (d *deployment) restartApps(env ...string) {
	d.appEnv = append(d.appEnv, env...)
	for _, app := range d.apps {
		_ = app.Stop(5 * time.Second) // the exit status after SIGTERM differs between languages
		must(d.t, app.StartWith(d.appSettings()...))
		app.Ready(d.t)
	}
}

// nodeFlags returns the flags with which a node usually runs.
func (d *deployment) nodeFlags(id string) string {
	return fmt.Sprintf("--config ca/node-%s.yaml --data-dir %[1]s --databases-file databases.yaml --alert-after 3s", id)
}

func (d *deployment) start(ids ...string) {
	for _, id := range ids {
		d.spawn(id, "server "+d.nodeFlags(id))
	}
}

// spawn runs a node or an agent in the background.
func (d *deployment) spawn(name, args string, env ...string) {
	p := localcluster.NewProcess(name, d.program, d.t.TempDir(), strings.Fields(args), append(env, "CONCORDAT_CREDENTIALS="))
	p.Configure = func(cmd *exec.Cmd) { cmd.Dir = d.dir }
	must(d.t, p.Start())
	d.processes[name] = p
	d.t.Cleanup(func() {
		_ = p.Kill() // it may have ended
		if d.t.Failed() {
			d.t.Logf("---- %s ----\n%s", name, p.Tail(2000))
		}
	})
}

func (d *deployment) stop(names ...string) {
	for _, name := range names {
		must(d.t, d.processes[name].Stop(cluster.Patience))
	}
}

// destroy kills nodes, and deletes their data.
func (d *deployment) destroy(ids ...string) {
	for _, id := range ids {
		must(d.t, d.processes[id].Kill())
		must(d.t, os.RemoveAll(filepath.Join(d.dir, id)))
	}
}

// restartNodes restarts one node after the other, so that all clients need new connections.
func (d *deployment) restartNodes() { d.restart(slices.Sorted(maps.Keys(d.hosts))...) }

func (d *deployment) restart(ids ...string) {
	for _, id := range ids {
		d.stop(id)
		d.start(id)
		d.awaitVoter(id)
	}
}

func (d *deployment) awaitVoter(id string) {
	d.t.Helper()
	d.await("concordat cluster status", `(?s)\n`+id+` +\S+ +(Leader|Follower).*\n`+id+` +yes `)
}

// try runs commands in the operator's shell, and returns all their output.
func (d *deployment) try(format string, args ...any) (string, error) {
	commands := fmt.Sprintf(format, args...)
	cmd := exec.CommandContext(d.t.Context(), "bash", "-ec", commands)
	cmd.Dir = d.dir
	cmd.Env = append(os.Environ(), "PATH="+cluster.Program("")+":"+os.Getenv("PATH"), "CONCORDAT_CREDENTIALS=ca", "CONCORDAT_NODES="+d.addresses("%s:7001"))
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s", commands, err, out)
	}
	return strings.TrimSpace(string(out)), err
}

func (d *deployment) run(format string, args ...any) string {
	d.t.Helper()
	out, err := d.try(format, args...)
	must(d.t, err)
	return out
}

// await repeats a command until its output matches, whatever its exit status is. It returns the match.
func (d *deployment) await(command, pattern string) (match string) {
	d.t.Helper()
	eventually.NoError(d.t, func() error {
		out, _ := d.try("%s", command)
		if match = regexp.MustCompile(pattern).FindString(out); match == "" {
			return fmt.Errorf("%s does not print %s:\n%s", command, pattern, out)
		}
		return nil
	})
	return match
}

// booking returns the steps by which an application pays through a service, and takes a seat itself.
func booking(service *harness.App, row int64) []harness.Step {
	return []harness.Step{service.Call(harness.Insert("b", row, 1)), harness.Insert("a", row, 1)}
}

// book runs a booking as a transaction, and returns its id.
func (d *deployment) book(app *harness.App, row int64) (id string, _ error) {
	return d.post(app, harness.Transaction(booking(app, row)...).With("timeout", 5*time.Second).With("deadline", 10*time.Second))
}

func (d *deployment) post(app *harness.App, steps ...harness.Step) (id string, _ error) {
	r, err := app.Post(cluster.Within(d.t, cluster.Patience), "/run", nil, steps...)
	if err == nil && (r.Status != http.StatusOK || r.Error.Kind != "") {
		err = fmt.Errorf("%v", r.Message)
	}
	return r.ID, err
}

func (db *database) has(t *testing.T, row int64) bool {
	return len(db.Column(t, fmt.Sprint("SELECT id FROM accounts WHERE id = ", row))) > 0
}

func (d *deployment) system() procedure.System {
	s := procedure.System{
		Applications: map[string]func(int64) error{}, Table: "accounts", Databases: []*sql.DB{d.seats.DB, d.payments.DB},
		Doctor: func() (string, error) { return d.try("concordat doctor") },
	}
	for language, app := range d.apps {
		s.Applications[language] = func(row int64) error {
			_, err := d.book(app, row)
			return err
		}
	}
	return s
}

func (d *deployment) wantWorking() {
	d.t.Helper()
	d.system().WantWorking(d.t)
}
