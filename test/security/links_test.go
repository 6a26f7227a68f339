package security

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// localUser is the id of a user without privileges, such as the one that a node runs as.
const localUser = 1234

// machine is a directory that every user can enter. Its subdirectory etc belongs to root, and has the file passwd.
type machine struct {
	*testing.T
	dir string
}

func newMachine(t *testing.T) machine {
	skip.IfMissing(t, skip.NeedsRoot("act as another user"))
	m := machine{t, must(os.MkdirTemp("/tmp", "concordat-links-"))} // only its owner may be able to enter $TMPDIR
	t.Cleanup(func() { _ = os.RemoveAll(m.dir) })
	m.do(os.Chmod(m.dir, 0o755), os.Mkdir(m.path("etc"), 0o755), os.WriteFile(m.path("etc/passwd"), []byte("root"), 0o644))
	return m
}

func (m machine) path(name string) string { return filepath.Join(m.dir, name) }

func (m machine) do(errs ...error) {
	m.Helper()
	if err := errors.Join(errs...); err != nil {
		m.Fatal(err)
	}
}

// mkdir creates directories of localUser.
func (m machine) mkdir(names ...string) {
	for _, name := range names {
		m.do(os.Mkdir(m.path(name), 0o700), os.Chown(m.path(name), localUser, localUser))
	}
}

// link creates a link of localUser.
func (m machine) link(name, target string) {
	m.do(os.Symlink(m.path(target), m.path(name)), os.Lchown(m.path(name), localUser, localUser))
}

// run runs a command as root, and fails the test if that changes etc.
func (m machine) run(args ...string) (output string, err error) {
	m.Helper()
	cmd := exec.CommandContext(cluster.Within(m, 20*time.Second), cluster.Program("concordat"), args...)
	cmd.Dir = m.dir
	out, err := cmd.CombinedOutput()

	files := must(filepath.Glob(m.path("etc/*")))
	if passwd := string(must(os.ReadFile(m.path("etc/passwd")))); len(files) != 1 || passwd != "root" {
		m.Fatalf("%v has changed root's directory to %v, with %.20q in passwd:\n%s", args, files, passwd, out)
	}
	return string(out), err
}

func (m machine) succeeds(args ...string) {
	m.Helper()
	if out, err := m.run(args...); err != nil {
		m.Fatalf("%v: %v\n%s", args, err, out)
	}
}

func (m machine) fails(message string, args ...string) {
	m.Helper()
	if out, err := m.run(args...); err == nil || !strings.Contains(out, message) {
		m.Errorf("%v: got %v, want an error with %q:\n%s", args, err, message, out)
	}
}

func TestRootFollowsNoLinks(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	node := newTarget(t, localcluster.Config{Nodes: 1}).Nodes[0]
	m.mkdir("home")
	m.link("home/elsewhere", "etc")

	t.Log("files that a command creates")
	m.link("home/backup.tmp", "etc/passwd")
	m.succeeds("cluster", "backup", "home/backup", "--nodes", node.RPC)
	m.fails("does not follow", "cluster", "backup", "home/elsewhere/backup", "--nodes", node.RPC)
	m.fails("does not follow", "init", "--dir", "home/elsewhere/ca", "--nodes", "n1=127.0.0.1")

	m.mkdir("ca")
	m.succeeds("init", "--dir", "ca", "--nodes", "n1=127.0.0.1")
	m.link("ca/node-n2.yaml", "etc/new")
	m.succeeds("cert", "issue", "node", "n2", "--hosts", "127.0.0.1", "--credentials", "ca")
	for name, target := range map[string]string{"ca/issued.log": "etc/passwd", "ca/.lock": "etc/new"} {
		m.do(os.Remove(m.path(name)))
		m.link(name, target)
		m.fails(name, "cert", "issue", "client", "shop", "--credentials", "ca")
		m.do(os.Remove(m.path(name)))
	}

	t.Log("data directories")
	m.mkdir("data", "data/reset.out", "data/snapshots", "data/node")
	m.link("data/reset.out/previous", "etc") // the next command would move the snapshots there
	m.link("data/kv", "etc")
	m.link("data/dev.lock", "etc/new")
	for _, args := range [][]string{
		{"cluster", "recover", "--dry-run"},
		{"cluster", "restore", "home/backup", "--id", "n1"},
		{"server", "--id", "n1", "--peers", "n1=127.0.0.1:1", "--raft-listen", "127.0.0.1:0", "--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"},
		{"agent", "kv", "--name", "seats", "--listen", "127.0.0.1:0"},
		{"dev"},
	} {
		m.fails("permission denied", append(args, "--data-dir", "data")...)
		m.fails("does not follow", append(args, "--data-dir", "home/elsewhere")...)
	}
}

// The backup and the credentials are readable only by root, and the node's user must be able to use the result.
func TestRootRestoresForTheOwner(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	c := newTarget(t, localcluster.Config{Nodes: 1})
	must(c.Client.Revoke(c.ctx(), &pb.Revocation{Serial: "1234"})) // so that the commands need the credentials
	credentials := string(c.Credentials) + "/node-n1.pem"
	m.mkdir("data")

	m.succeeds("cluster", "backup", "backup", "--nodes", c.Nodes[0].RPC)
	m.succeeds("cluster", "restore", "backup", "--id", "n1", "--data-dir", "data", "--credentials", credentials)
	m.succeeds("cluster", "recover", "--data-dir", "data", "--credentials", credentials)

	m.do(filepath.Walk(m.path("data"), func(path string, info fs.FileInfo, err error) error {
		if err != nil {
			return err
		}
		if s := info.Sys().(*syscall.Stat_t); s.Uid != localUser || s.Gid != localUser || info.Mode()&0o077 != 0 {
			t.Errorf("%s belongs to %d:%d, and has the mode %v", path, s.Uid, s.Gid, info.Mode())
		}
		return nil
	}))
}
