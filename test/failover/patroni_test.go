package failover

import (
	"crypto/rand"
	"database/sql"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// patroniGroup is PostgreSQL under Patroni, with etcd, behind HAProxy.
type patroniGroup struct {
	t           *testing.T
	dir         string
	synchronous bool
	haproxy     string
	// After a promotion, other is the former primary.
	current, other *member
	// spare runs only after the loss of a member.
	spare *member
}

// member is one machine with Patroni and PostgreSQL.
type member struct {
	*localcluster.Process        // Patroni
	api, postgres         string // addresses
	data                  string
	pool                  *sql.DB // of the administrator
}

// Patroni accepts no shorter ttl. It is how long a failover takes after the primary's machine has died.
const patroniConfig = `
scope: bank
name: {name}
restapi: {listen: "{api}", connect_address: "{api}"}
etcd3: {host: "{etcd}"}
watchdog: {mode: "off"}
bootstrap:
  initdb: [no-sync, {locale: C}, {encoding: UTF8}]
  dcs:
    ttl: 20
    loop_wait: 1
    retry_timeout: 9
    synchronous_mode: {synchronous}
    synchronous_mode_strict: {synchronous}
    postgresql: {parameters: {max_prepared_transactions: 200}}
postgresql:
  listen: {postgres}
  connect_address: {postgres}
  data_dir: {data}
  pgpass: {data}.pgpass
  basebackup: [no-sync, {checkpoint: fast}]
  authentication: {superuser: {username: postgres, password: {password}}, replication: {username: replicator, password: {password}}}
  parameters: {unix_socket_directories: "", shared_buffers: 32MB, dynamic_shared_memory_type: mmap, password_encryption: md5}
  pg_hba: [host all all 127.0.0.1/32 md5, host replication all 127.0.0.1/32 md5]
`

const haproxyConfig = `
defaults
  mode tcp
  maxconn 200
  timeout connect 4s
  timeout client 30m
  timeout server 30m
  timeout check 10s
listen primary
  bind %s
  option httpchk GET /primary
  default-server inter 500ms fall 2 rise 1 on-marked-down shutdown-sessions
`

// patroniPassword is that of all users.
var patroniPassword = rand.Text()

// nobody is the user and the group of the programs if the test runs as root, which PostgreSQL rejects.
const nobody = 65534

func startPatroni(t *testing.T, synchronous bool) group {
	skip.IfMissing(t, skip.NeedsProgram("etcd", "etcd-server"))
	skip.IfMissing(t, skip.NeedsProgram("haproxy", "haproxy"))
	if _, err := exec.LookPath("patroni"); err != nil {
		skip.IfMissing(t, &skip.Missing{What: "Patroni", Advice: "add the directory that '.ci/deps patroni' prints to $PATH"})
	}
	g := &patroniGroup{t: t, dir: dbserver.OpenTemp(t), synchronous: synchronous, haproxy: freeAddress(t)}
	if os.Geteuid() == 0 {
		must(t, os.Chown(g.dir, nobody, nobody))
	}

	etcd := freeAddress(t)
	peer := "http://" + freeAddress(t)
	must(t, g.process("etcd", "etcd", "--data-dir", "etcd", "--listen-client-urls", "http://"+etcd, "--advertise-client-urls", "http://"+etcd,
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", "default="+peer).Start())
	awaitStatus(t, "http://"+etcd+"/health")

	g.current, g.other, g.spare = g.newMember("p1", etcd), g.newMember("p2", etcd), g.newMember("p3", etcd)
	config := fmt.Sprintf(haproxyConfig, g.haproxy)
	for _, m := range []*member{g.current, g.other, g.spare} {
		_, port, _ := strings.Cut(m.api, ":")
		config += fmt.Sprintf("  server %s %s check port %s\n", m.Name, m.postgres, port)
	}
	must(t, g.process("haproxy", "haproxy", "-db", "-f", g.write("haproxy.cfg", config)).Start())
	g.startMembers()

	execute(t, open(t, "postgres", patroniDSN("postgres", g.primary(), "postgres")),
		"CREATE ROLE bank LOGIN PASSWORD '"+patroniPassword+"'", "CREATE DATABASE bank OWNER bank")
	admin, err := pgschema.Connect(within(t), patroniDSN("postgres", g.primary(), "bank"), pgschema.Current)
	must(t, err)
	defer admin.Close()
	must(t, schema.Setup(within(t), admin, schema.Options{AgentUser: "bank"}))
	return g
}

func (g *patroniGroup) newMember(name, etcd string) *member {
	m := &member{api: freeAddress(g.t), postgres: freeAddress(g.t), data: filepath.Join(g.dir, name)}
	config := strings.NewReplacer("{name}", name, "{api}", m.api, "{etcd}", etcd, "{postgres}", m.postgres, "{data}", m.data,
		"{password}", patroniPassword, "{synchronous}", strconv.FormatBool(g.synchronous)).Replace(patroniConfig)
	m.Process = g.process(name, "patroni", g.write(name+".yaml", config))
	m.pool = open(g.t, "postgres", patroniDSN("postgres", m.postgres, "bank"))

	// If the test's process dies, descriptor 3 is closed. Only this then ends PostgreSQL, which is no child of anything.
	guard := localcluster.NewProcess(name+"-guard", "sh", g.dir, []string{"-c", `read -r _ <&3; kill -QUIT "$(head -n 1 "$0/postmaster.pid")"`, m.data}, nil)
	must(g.t, guard.Start())
	g.t.Cleanup(func() {
		g.kill(m)
		must(g.t, guard.Kill())
	})
	return m
}

// startMembers starts the primary first, so that it stays the primary.
func (g *patroniGroup) startMembers() {
	must(g.t, g.current.Start())
	awaitStatus(g.t, "http://"+g.current.api+"/primary")
	must(g.t, g.other.Start())
	g.awaitReplica()
}

// awaitReplica waits until Patroni would promote the replica.
func (g *patroniGroup) awaitReplica() {
	role := "/replica"
	if g.synchronous {
		role = "/synchronous"
	}
	awaitStatus(g.t, "http://"+g.other.api+role)
}

// process returns a program that is killed at the end of the test.
func (g *patroniGroup) process(name, program string, args ...string) *localcluster.Process {
	p := localcluster.NewProcess(name, program, g.dir, args, []string{"HOME=" + g.dir, "LC_ALL=C"})
	p.Configure = func(cmd *exec.Cmd) {
		cmd.Dir = g.dir
		localcluster.KillWithParent(cmd.SysProcAttr)
		if os.Geteuid() == 0 {
			cmd.SysProcAttr.Credential = &syscall.Credential{Uid: nobody, Gid: nobody}
		}
	}
	g.t.Cleanup(func() {
		_ = p.Kill() // it may not be running
		if g.t.Failed() {
			g.t.Logf("---- %s ----\n%s", name, p.Tail(3000))
		}
	})
	return p
}

func (g *patroniGroup) write(name, text string) (path string) {
	path = filepath.Join(g.dir, name)
	must(g.t, os.WriteFile(path, []byte(text), 0o644))
	return path
}

// pause stops all processes of a member's PostgreSQL, and returns them. Patroni starts it as a daemon, so only its pid
// file leads to it.
func (g *patroniGroup) pause(m *member) (pids []int) {
	stop := func(text string) {
		if pid, err := strconv.Atoi(text); err == nil && pid > 0 && syscall.Kill(pid, syscall.SIGSTOP) == nil {
			pids = append(pids, pid)
			eventually.True(g.t, "PostgreSQL has stopped", func() bool { return localcluster.Stopped(pid) })
		}
	}

	file, _ := os.ReadFile(filepath.Join(m.data, "postmaster.pid")) // empty if it has shut down
	postmaster, _, _ := strings.Cut(string(file), "\n")
	if dir, _ := os.Readlink("/proc/" + postmaster + "/cwd"); dir != m.data {
		return nil // the file is that of a killed server
	}
	stop(postmaster)
	children, err := os.ReadFile(fmt.Sprintf("/proc/%s/task/%[1]s/children", postmaster))
	must(g.t, err)
	for child := range strings.FieldsSeq(string(children)) {
		stop(child)
	}
	return pids
}

func signal(pids []int, sig syscall.Signal) {
	for _, pid := range pids {
		_ = syscall.Kill(pid, sig) // it may have exited
	}
}

// kill ends a member as a loss of power does.
func (g *patroniGroup) kill(m *member) {
	_ = m.Kill() // it may not be running
	pids := g.pause(m)
	signal(pids, syscall.SIGKILL)
	eventually.True(g.t, "PostgreSQL has exited", func() bool {
		return !slices.ContainsFunc(pids, func(pid int) bool {
			_, err := os.Readlink(fmt.Sprintf("/proc/%d/cwd", pid))
			return err == nil
		})
	})
}

func patroniDSN(user, address, database string) string {
	return fmt.Sprintf("postgres://%s:%s@%s/%s?sslmode=disable", user, patroniPassword, address, database)
}

func (g *patroniGroup) kind() string              { return "postgres" }
func (g *patroniGroup) dsn(address string) string { return patroniDSN("bank", address, "bank") }
func (g *patroniGroup) entrance() string          { return g.haproxy }
func (g *patroniGroup) primary() string           { return g.current.postgres }
func (g *patroniGroup) admin() *sql.DB            { return g.current.pool }
func (g *patroniGroup) catchUp()                  { awaitReplay(g.t, g.admin()) }
func (g *patroniGroup) stall()                    { pauseSender(g.t, g.admin()) }
func (g *patroniGroup) crash()                    { g.kill(g.current) }

// restart keeps the replica away meanwhile. On a busy machine it could otherwise take over.
func (g *patroniGroup) restart() {
	g.kill(g.other)
	g.startMembers()
}

func (g *patroniGroup) switchover() {
	request := fmt.Sprintf(`{"leader": %q, "candidate": %q}`, g.current.Name, g.other.Name)
	eventually.NoError(g.t, func() error { // Patroni refuses until the members have published their state
		return call(http.MethodPost, "http://"+g.current.api+"/switchover", request)
	})
	g.awaitPromotion()
}

// promote kills only the primary's Patroni. Without a watchdog its PostgreSQL stays up, and its lease runs out.
func (g *patroniGroup) promote() {
	_ = g.current.Kill() // it may have crashed
	g.awaitPromotion()
}

func (g *patroniGroup) awaitPromotion() {
	g.current, g.other = g.other, g.current
	awaitRow(g.t, g.admin(), "SELECT 1 WHERE NOT pg_is_in_recovery()")

	// In strict synchronous mode, the new primary confirms no write until it has a standby again.
	if g.synchronous && !g.other.Running() {
		must(g.t, g.spare.Start())
	}
}

func (g *patroniGroup) snapshot() (restore func()) {
	pids := g.pause(g.current)
	restoreData := copyData(g.t, g.current.data)
	signal(pids, syscall.SIGCONT)

	return func() {
		g.kill(g.other)
		g.kill(g.current)
		restoreData()
		must(g.t, os.RemoveAll(g.other.data)) // it is ahead of the snapshot
		g.startMembers()
	}
}

func freeAddress(t testing.TB) string {
	port, reservation, err := localcluster.ReservePort()
	must(t, err)
	t.Cleanup(func() { _ = reservation.Close() })
	return fmt.Sprint("127.0.0.1:", port)
}

// awaitStatus waits until a URL answers with success.
func awaitStatus(t testing.TB, url string) {
	t.Helper()
	eventually.NoError(t, func() error { return call(http.MethodGet, url, "") })
}

func call(method, url, body string) error {
	req, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		return err
	}
	resp, err := (&http.Client{Timeout: cluster.Patience}).Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if text, _ := io.ReadAll(resp.Body); resp.StatusCode >= 300 {
		return fmt.Errorf("%s %s: %s: %s", method, url, resp.Status, text)
	}
	return nil
}
