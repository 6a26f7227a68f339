package e2e

import (
	"database/sql"
	"encoding/json"
	"flag"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

var devStart = flag.Duration("dev-start", cluster.Patience, "how long 'concordat dev' may take to be ready")

// dev is a process of 'concordat dev', and what it has printed.
type dev struct {
	*localcluster.Process
	t *testing.T

	Env                 map[string]string `json:"env"`
	Console             string            `json:"console"`
	Nodes               string            `json:"nodes"`
	OperatorCredentials string            `json:"operator_credentials"`
	CA                  string            `json:"ca"`
}

// launchDev starts 'concordat dev' on free ports. It is killed at the end of the test.
func launchDev(t *testing.T, dir string, flags ...string) *dev {
	t.Helper()
	args := append([]string{"dev", "--data-dir", dir, "--port", "0", "-o", "json"}, flags...)
	d := &dev{Process: localcluster.NewProcess("dev", cluster.Program("concordat"), t.TempDir(), args, nil), t: t}
	must(t, d.Start())
	t.Cleanup(func() {
		if _ = d.Kill(); t.Failed() { // Kill fails if the process has exited
			t.Log(d.output())
		}
	})
	return d
}

// startDev is launchDev, and waits until the process is ready.
func startDev(t *testing.T, dir string, flags ...string) *dev {
	t.Helper()
	start := time.Now()
	d := launchDev(t, dir, flags...)
	if !d.awaitReady() {
		t.FailNow()
	}
	took := time.Since(start)
	if t.Logf("ready after %s", took); took > *devStart {
		t.Errorf("that is more than %s", *devStart)
	}
	return d
}

func (d *dev) output() string { return d.Tail(1 << 20) }

// awaitReady returns false if the process exits before it is ready.
func (d *dev) awaitReady() (ready bool) {
	d.t.Helper()
	eventually.True(d.t, "dev is ready or has exited", func() bool {
		ready = json.Unmarshal([]byte(regexp.MustCompile(`(?m)^\{.*`).FindString(d.output())), d) == nil
		return ready || !d.Running()
	})
	return ready
}

// expectExit checks that the process fails with a message that contains each of words.
func (d *dev) expectExit(words ...string) {
	d.t.Helper()
	if d.awaitReady() || d.Wait() == nil {
		d.t.Fatal("dev has not failed")
	}
	expectAll(d.t, d.output(), words...)
}

func (d *dev) expectNoWarning() {
	d.t.Helper()
	if out := d.output(); strings.Count(out, "\n") != 1 {
		d.t.Errorf("a normal start prints more than its result:\n%s", out)
	}
}

// variables returns the environment of an application.
func (d *dev) variables() (list []string) {
	for name, value := range d.Env {
		list = append(list, name+"="+value)
	}
	return list
}

// shell runs a script with the variables of an application, and returns its output.
func (d *dev) shell(script string, env ...string) string {
	d.t.Helper()
	document.NeedPrograms(d.t, script)
	cmd := exec.CommandContext(cluster.Within(d.t, cluster.Patience), "bash", "-euo", "pipefail", "-c", script)
	cmd.Env = slices.Concat(os.Environ(), env, d.variables(), []string{"PATH=" + cluster.Program("") + ":" + os.Getenv("PATH")})
	out, err := cmd.CombinedOutput()
	if err != nil {
		d.t.Fatalf("%v\n%s\n%s", err, script, out)
	}
	return string(out)
}

// submit submits the same payload to each participant, as the application, and returns the response.
func (d *dev) submit(id, payload string, participants ...string) string {
	d.t.Helper()
	var branches []string
	for _, p := range participants {
		branches = append(branches, fmt.Sprintf(`{"participant":%q,"payload":%s}`, p, payload))
	}
	return d.shell(`curl -sS --cacert "$CA" --cert "$CONCORDAT_CREDENTIALS" $CONCORDAT_HTTP_NODES/v1/transactions --json "$BODY"`,
		"CA="+d.CA, fmt.Sprintf(`BODY={"id":%q,"wait":"COMPLETED","branches":[%s]}`, id, strings.Join(branches, ",")))
}

// operate runs a command of concordat as the operator.
func (d *dev) operate(args ...string) string {
	d.t.Helper()
	return outputOf(d.t, append(args, "--nodes", d.Nodes, "--credentials", d.OperatorCredentials)...)
}

// awaitFinished waits until the log has the end of every transaction.
func (d *dev) awaitFinished() {
	d.t.Helper()
	eventually.True(d.t, "all transactions are finished", func() bool { return d.operate("tx", "list", "--unfinished", "-o", "jsonl") == "" })
}

const (
	insertItem = `{"statements":[{"sql":"INSERT INTO item VALUES (1)"}]}`
	countUp    = `{"ops":[{"op":"add","key":"n","delta":1}]}`
	committed  = `"outcome":"COMMIT"`
)

// TestDev follows a data directory through what happens to it on a workstation.
func TestDev(t *testing.T) {
	t.Parallel()
	postgres, mariaDB := cluster.Databases(t)
	newPostgres := func() (string, *sql.DB) {
		name, err := postgres.NewDatabase(t.Context())
		must(t, err)
		db := openDatabase(t, "pgx", postgres.DSN(name, name))
		execute(t, db, "CREATE TABLE item (n int)")
		return postgres.DSN(name, name), db
	}
	pgDSN, pg := newPostgres()
	myDSN, err := mariaDB.Create(t.Context())
	must(t, err)
	my := openDatabase(t, "mysql", myDSN)
	execute(t, my, "CREATE TABLE item (n int)")
	dir := t.TempDir()
	all := []string{"--postgres", "pg=" + pgDSN, "--mysql", "my=" + myDSN, "--kv", "store"}

	first := startDev(t, dir, all...)
	first.expectNoWarning()
	expectAll(t, first.submit("a", countUp, "store"), committed)
	expectAll(t, first.submit("b", insertItem, "pg"), "--allow-sql")
	expectAll(t, first.shell(`curl -sS --cacert "$CONCORDAT_CREDENTIALS" $CONCORDAT_HTTP_NODES/v1/transactions`), "UNAUTHENTICATED")
	expectAll(t, first.shell("curl -sSf "+first.Console), "<title>")
	launchDev(t, dir).expectExit("another 'concordat dev' is running in " + dir)

	t.Log("a restart keeps addresses and data")
	const firstEphemeralPort = 32768
	if netip.MustParseAddrPort(first.Nodes).Port() >= firstEphemeralPort {
		t.Errorf("an outgoing connection can take the port of %s while dev is down", first.Nodes)
	}
	must(t, first.Kill())
	d := startDev(t, dir, append(all, "--allow-sql")...)
	d.expectNoWarning()
	if d.Nodes != first.Nodes || fmt.Sprint(d.Env) != fmt.Sprint(first.Env) {
		t.Errorf("first %s and %v, then %s and %v", first.Nodes, first.Env, d.Nodes, d.Env)
	}
	expectAll(t, d.operate("kv", "get", "store", "n"), "n    1")
	expectAll(t, d.submit("c", insertItem, "pg", "my"), committed)
	d.awaitFinished()
	must(t, d.Stop(cluster.Patience))

	t.Log("one participant is left out, one is new, and one has another database")
	otherDSN, _ := newPostgres()
	d = startDev(t, dir, "--postgres", "pg="+otherDSN, "--kv", "store", "--kv", "new", "--allow-sql")
	expectAll(t, d.submit("d", insertItem, "pg"), committed)
	expectAll(t, d.submit("e", countUp, "store", "new"), committed)
	d.awaitFinished()
	if list := d.operate("participants", "list"); strings.Count(list, "active") != 3 {
		t.Errorf("want pg, store and new:\n%s", list)
	}
	must(t, d.Kill())
	d = startDev(t, dir, append(all, "--allow-sql")...)
	expectAll(t, d.submit("f", insertItem, "pg", "my"), committed)
	must(t, d.Kill())

	t.Log("the data directory is deleted")
	must(t, os.RemoveAll(dir))
	for flags := range slices.Chunk(all[:4], 2) {
		launchDev(t, dir, flags...).expectExit("belongs to cluster", "--take-over")
	}
	d = startDev(t, dir, append(all, "--allow-sql", "--take-over")...)
	expectAll(t, d.submit("f", insertItem, "pg", "my"), committed) // the journals must not know the id
	if key := d.Env["CONCORDAT_SIGNING_KEYS"]; len(key) < 32 || key == first.Env["CONCORDAT_SIGNING_KEYS"] {
		t.Errorf("a new data directory has the signing key %q, want a new one", key)
	}
	for _, db := range []*sql.DB{pg, my} {
		if n := queryValue(t, db, "SELECT count(*) FROM item"); n != "3" {
			t.Errorf("%s rows, want those of c and twice f", n)
		}
	}

	t.Log("the databases get other names")
	expectNames := func(want string) {
		t.Helper()
		got := queryValue(t, pg, "SELECT string_agg(name, ',' ORDER BY name) FROM concordat.participant") + " " +
			queryValue(t, my, "SELECT GROUP_CONCAT(participant ORDER BY participant) FROM concordat_"+queryValue(t, my, "SELECT DATABASE()")+".concordat_owner")
		if got != want {
			t.Errorf("applications see the participants %s, want %s", got, want)
		}
	}
	d.awaitFinished()
	expectNames("pg my")
	must(t, d.Kill())
	d = startDev(t, dir, "--postgres", "pg2="+pgDSN, "--mysql", "my2="+myDSN)

	t.Log("a second cluster is pointed at the databases of a running one")
	var intruders []*dev
	for _, flags := range [][]string{all[:2], all[2:4], {"--postgres", "pg2=" + pgDSN, "--take-over"}, {"--mysql", "my2=" + myDSN, "--take-over"}} {
		intruders = append(intruders, launchDev(t, t.TempDir(), flags...))
	}
	for _, intruder := range intruders {
		intruder.expectExit("its agent is connected")
	}
	expectNames("pg2 my2")

	t.Log("that cluster has stopped")
	must(t, d.Kill())
	dir = t.TempDir()
	for flags := range slices.Chunk(all[:4], 2) {
		launchDev(t, dir, flags...).expectExit("belongs to cluster", "--take-over")
	}
	expectNames("pg2 my2")
	startDev(t, dir, append(all, "--take-over")...)
	expectNames("pg my")
}

// The output of dev can be pasted into a shell, after which commands need no flags.
func TestDevPrintsLinesForAShell(t *testing.T) {
	t.Parallel()
	d := launchDev(t, t.TempDir()+"/ann's data", "--kv", "store", "-o", "table")
	eventually.True(t, "dev is ready", func() bool { return strings.Contains(d.output(), "curl") })
	out := d.shell(regexp.MustCompile(`(?m)^# HTTP: `).ReplaceAllString(d.output(), "")+`echo "debug=[$CONCORDAT_DEBUG_TIMEOUTS]"; concordat tx list; concordat audit;`+
		`curl -sS --cacert "$CONCORDAT_CREDENTIALS" --cert "$CONCORDAT_CREDENTIALS" $CONCORDAT_HTTP_NODES/v1/transactions`, "CONCORDAT_TOKEN=t", "CONCORDAT_CA=c", "CONCORDAT_DEBUG_TIMEOUTS=1")
	expectAll(t, d.output(), "export CONCORDAT_SIGNING_KEYS=")
	expectAll(t, out, "debug=[]", "STATE", `"leader":"dev"`, `"transactions":[]`)
	if strings.Contains(out, "warning") {
		t.Error(out)
	}

	// An application in that shell has its own credentials, which are not an operator's.
	expectAll(t, d.shell(d.output()+`concordat audit --credentials "$CONCORDAT_CREDENTIALS" || true`), "client/dev")
}

// A command that reaches no node says so long before its deadline, and says how to name the nodes.
func TestACommandSaysThatNoNodeAnswers(t *testing.T) {
	t.Parallel()
	port, reservation, err := localcluster.ReservePort()
	must(t, err)
	defer reservation.Close()

	address := fmt.Sprint("127.0.0.1:", port)
	command := localcluster.NewProcess("list", cluster.Program("concordat"), t.TempDir(), []string{"tx", "list", "--insecure", "--nodes", address, "--deadline", "1h"}, nil)
	must(t, command.Start())
	defer func() { _ = command.Kill() }()

	eventually.True(t, "the command prints a hint", func() bool { return strings.Contains(command.Tail(1<<10), "\n") })
	expectAll(t, command.Tail(1<<10), "no node answers at "+address, "--nodes", "CONCORDAT_NODES")
}

// Starting from servers that are stopped and not set up at all, following each advice to the letter leads to a start.
func TestDevSaysHowToSetUpADatabase(t *testing.T) {
	t.Parallel()
	skip.IfMissing(t, dbserver.Installed())
	postgres, err := dbserver.StartPostgres(map[string]string{"max_prepared_transactions": "0"})
	must(t, err)
	t.Cleanup(func() { must(t, postgres.Close()) })
	mariaDB, err := dbserver.StartMariaDB(cluster.Within(t, cluster.Patience))
	must(t, err)
	t.Cleanup(func() { must(t, mariaDB.Close()) })
	administer := func(database, statements string) {
		db := mariaDB.Admin()
		if database != "" {
			db = openDatabase(t, "pgx", postgres.AdminDSN(database))
		}
		for statement := range strings.SplitSeq(strings.TrimSuffix(statements, ";"), "; ") {
			execute(t, db, statement)
		}
	}
	administer("postgres", "CREATE DATABASE closed; REVOKE ALL ON DATABASE closed FROM PUBLIC; GRANT CREATE ON DATABASE closed TO PUBLIC")
	administer("", "CREATE DATABASE old")
	advice := regexp.MustCompile(`as an administrator, run: (.*;)( and then restart the server)?`)
	for _, c := range []struct {
		flag, dsn string
		password  string
		steps     []string // the start of each advice
	}{
		{"--postgres", postgres.DSN("Ann", "my-shop"), postgres.Password(), []string{"CREATE ROLE", "CREATE DATABASE", "ALTER SYSTEM"}},
		{"--postgres", postgres.DSN("Ann", "closed"), postgres.Password(), []string{"GRANT CONNECT"}},
		{"--mysql", mariaDB.DSN("root", mariaDB.Password(), "my-app"), mariaDB.Password(), []string{"CREATE DATABASE `my-app`"}},
		{"--mysql", mariaDB.DSN("root", mariaDB.Password(), "old"), mariaDB.Password(), nil},
	} {
		dir := t.TempDir()
		for _, step := range c.steps {
			d := launchDev(t, dir, c.flag, "a="+c.dsn)
			d.expectExit("run: " + step)
			if strings.Contains(d.output(), c.password) {
				t.Error("dev has printed the password")
			}
			m := advice.FindStringSubmatch(d.output())
			database := ""
			if c.flag == "--postgres" {
				database = "postgres"
			}
			if administer(database, strings.ReplaceAll(m[1], "***", c.password)); m[2] != "" {
				must(t, postgres.Stop())
				must(t, postgres.Restart(t.Context()))
			}
		}
		must(t, startDev(t, dir, c.flag, "a="+c.dsn).Kill())
	}

	administer("", "CREATE DATABASE `my-shop`; CREATE USER ann IDENTIFIED BY 'se-cret'; GRANT ALL ON `my-shop`.* TO ann")
	launchDev(t, t.TempDir(), "--mysql", "b="+mariaDB.DSN("ann", "se-cret", "my-shop")).expectExit("concordat database setup --agent-user USER --app-user USER")
	must(t, mariaDB.Setup(t.Context(), "my-shop", schema.Options{AgentUser: "ann", AppUsers: []string{"ann"}}))

	must(t, postgres.Stop())
	must(t, mariaDB.Stop())
	d := launchDev(t, t.TempDir(), "--take-over", "--postgres", "a="+postgres.DSN("Ann", "my-shop"), "--mysql", "b="+mariaDB.DSN("ann", "se-cret", "my-shop"))
	eventually.True(t, "dev asks for both servers", func() bool { return strings.Count(d.output(), "start the server") >= 2 })
	must(t, postgres.Restart(t.Context()))
	must(t, mariaDB.Restart(t.Context()))
	if !d.awaitReady() {
		t.Error("dev has not waited for the servers")
	}
}
