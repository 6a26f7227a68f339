package e2e

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// with returns a copy of args with new flag values, given as flag, value pairs.
func with(args []string, changes ...string) []string {
	args = slices.Clone(args)
	for i := 0; i < len(changes); i += 2 {
		args[slices.Index(args, changes[i])+1] = changes[i+1]
	}
	return args
}

// The server rejects an unsafe or invalid configuration with an error that names the cause.
func TestServerRefusesToStart(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{})
	n1, n2 := c.Nodes[0], c.Nodes[1]
	otherPorts := []string{"--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0", "--raft-listen", "127.0.0.1:0"}
	expectFailure(t, 2, []string{"server", "--no-such-flag"}, "--no-such-flag")
	expectFailure(t, 1, with(n1.Args(), otherPorts...), "in use", "n1")
	expectFailure(t, 1, with(n1.Args(), "--data-dir", t.TempDir()), "-listen", "port is in use")
	c.Kill(n1.Process)
	expectFailure(t, 1, append(with(n1.Args()), "--credentials", c.Credentials.File(auth.Node.Named("n2"))), "names node/n2")
	expectFailure(t, 1, with(n2.Args(), append(otherPorts, "--data-dir", filepath.Join(c.Dir, "n1"))...), "n1")
}

// A node refuses to start on an outdated copy of its data directory. The latest directory then still works.
// TestLostDataEndsInACommand tries the other remedy.
func TestOlderCopyOfADataDirectory(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{Participants: []string{"seats"}})
	n1, n3 := c.Nodes[0], c.Nodes[2]
	add := func() {
		if !commit(t, c.Client, cluster.Branch("seats", `{"op":"add","key":"k","delta":1}`)) {
			t.FailNow()
		}
	}
	converge := func() {
		c.CatchUp()
		c.MustLead()
	}
	data := filepath.Join(c.Dir, "n3")
	older := filepath.Join(c.Dir, "older")
	current := filepath.Join(c.Dir, "current")
	add()
	c.Kill(n3.Process)
	must(t, os.CopyFS(older, os.DirFS(data)))
	c.Restart(n3.Process)
	converge()
	add()
	c.Kill(n3.Process)
	must(t, os.Rename(data, current))
	must(t, os.Rename(older, data))
	expectFailure(t, 1, n3.Args(), "older copy", "the data directory that it used last", "concordat cluster replace n3",
		"In Kubernetes", "concordat cluster remove n3\n  concordat access reinstate node/n3")

	must(t, os.RemoveAll(data))
	must(t, os.Rename(current, data))
	c.Restart(n3.Process)
	converge()

	c.Kill(n1.Process) // n3 is needed for a majority now
	add()
	if k := c.Scan("seats", "k"); k["k"] != "3" {
		t.Errorf("k: %v", k)
	}
}
