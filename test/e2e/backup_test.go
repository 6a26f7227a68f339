package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// Every node serves a backup under load. One is restored beside the running original, with the same node ids and
// certificates. Its operator aborts a transaction that is prepared in the original, which still commits it.
func TestBackupRestoredElsewhere(t *testing.T) {
	t.Parallel()
	original := startAudited(t, localcluster.Config{
		Participants: []string{"slow"},
		ServerArgs:   []string{"--snapshot-threshold", "1000000"}, // hashAt needs the whole log
	})
	load := startLoad(t, 4, func(int) { original.submit(original.Client) })
	load.awaitProgress()
	must(t, original.Participants["slow"].Pause())
	const put = `={"ops":[{"op":"put","key":"open","value":1}]}`
	submit := []string{"tx", "submit", "--id", "open", "--timeout", "60s", "--branch", "seats" + put, "--branch", "slow" + put}
	eventually.True(t, "the transaction has begun", func() bool {
		command(t, "concordat", append(submit, "--nodes", original.Nodes[0].RPC, "--deadline", "500ms")...)
		txn, _ := original.Client.Get(t.Context(), &pb.GetRequest{Id: "open"})
		return txn.GetState() == pb.State_STATE_PREPARING
	})

	file := filepath.Join(t.TempDir(), "backup")
	var summaries []backup.Summary
	for _, n := range original.Nodes {
		acknowledged := original.Client.Index()
		s := summaryOf(t, "cluster", "backup", file, "--nodes", n.RPC)
		if summaries = append(summaries, s); s.Index < acknowledged || s.Undecided == 0 {
			t.Errorf("%s served %+v after index %d was acknowledged", n.ID, s, acknowledged)
		}
	}
	restored := cluster.Plan(t, localcluster.Config{})
	if s := summaryOf(t, "cluster", "restore", file, "--id", "n1", "--data-dir", filepath.Join(restored.Dir, "n1"), "--reason", "a drill"); s != summaries[2] {
		t.Errorf("restored %+v from the backup %+v", s, summaries[2])
	}
	restored.Restart(restored.Nodes[0].Process)
	restored.MustLead()
	audit, err := restored.Client.ListAudit(cluster.Within(t, cluster.Patience), &pb.ListAuditRequest{Limit: 1})
	must(t, err)
	if r := audit.GetRecords()[0]; r.GetCaller() != fmt.Sprint("uid/", os.Getuid()) || r.GetMethod() != "Restore" ||
		!strings.Contains(r.GetRequest(), fmt.Sprint(summaries[2].Index)) || r.GetReason() != "a drill" || r.GetResult() != "OK" {
		t.Errorf("the newest audit record is %v", r)
	}
	abortInCopy(t, restored, original.Participants["seats"].Endpoint)

	must(t, original.Participants["slow"].Resume())
	outputOf(t, append(submit, "--nodes", original.Nodes[0].RPC, "--wait", "completed")...)
	if got := original.Scan("seats", "open"); got["open"] != "1" {
		t.Errorf("after the commit, seats has %v", got)
	}
	load.awaitProgress()
	load.stop()
	original.audit()

	for _, n := range restored.Nodes[1:] {
		restored.Restart(n.Process)
	}
	restored.Settled(cluster.Patience) // the other nodes have joined
	original.Kill(original.Nodes[0].Process)
	for _, s := range summaries {
		if want := hashAt(t, filepath.Join(original.Dir, "n1"), s.Index); s.StateHash != want {
			t.Errorf("the log yields the hash %s at the index of %+v", want, s)
		}
	}
}

// abortInCopy aborts the transaction "open" in a restored cluster. It then gives that cluster the address of
// seats, and waits until seats has refused the Rollback.
func abortInCopy(t *testing.T, restored *cluster.Cluster, seats string) {
	nodes := "--nodes=" + restored.MustLead().RPC
	expectFailure(t, 4, []string{"tx", "submit", nodes, "--branch", "seats={}"}, "restored from a backup")
	outputOf(t, "tx", "resolve", "open", "--abort", nodes)
	outputOf(t, "participants", "add", "seats", "--endpoint", seats, nodes)
	eventually.True(t, "seats refuses the restored cluster", func() bool {
		return strings.Contains(outputOf(t, "tx", "explain", "open", nodes), "none confirmed")
	})
}

func summaryOf(t *testing.T, args ...string) (s backup.Summary) {
	t.Helper()
	must(t, json.Unmarshal([]byte(outputOf(t, append(args, "-o", "json")...)), &s))
	return s
}

// hashAt replays the log of a stopped node up to index and returns the state hash.
func hashAt(t *testing.T, dataDir string, index uint64) string {
	store, err := raftboltdb.NewBoltStore(filepath.Join(dataDir, datadir.LogFile))
	must(t, err)
	defer store.Close()
	m := fsm.New()
	for i := range index {
		var entry raft.Log
		must(t, store.GetLog(i+1, &entry))
		if entry.Type == raft.LogCommand {
			_, err := m.Apply(entry.Index, entry.Term, entry.Data)
			must(t, err)
		}
	}
	_, hash := m.Snapshot().Hash()
	return hash
}

// A node whose certificate the backup has revoked would lead a cluster that no other process talks to.
func TestRestoreRefusesARevokedCertificate(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{Nodes: 1})
	nodes := "--nodes=" + c.Nodes[0].RPC
	file := filepath.Join(c.Dir, "backup")
	dir := filepath.Join(c.Dir, "restored")
	request := auth.Request{Identity: auth.Node.Named("n2")}
	leaked, err := c.Credentials.Issue(request)
	must(t, err)
	outputOf(t, "access", "revoke", "--serial", leaked.Self().Serial(), nodes)
	outputOf(t, "cluster", "backup", file, nodes)

	restore := func(credentials string) []string {
		return []string{"cluster", "restore", file, "--id", "n2", "--data-dir", dir, "--credentials", credentials}
	}
	expectFailure(t, 1, restore(leaked.Path()), leaked.Self().Serial(), "is revoked", "concordat cert issue node n2")
	expectFailure(t, 2, restore(c.Credentials.File(auth.Admin)), "must name the file for node/n2")

	_, err = c.Credentials.Issue(request)
	must(t, err)
	outputOf(t, restore(leaked.Path())...)
}

// The same holds for a node whose own log has revoked its certificate.
func TestRecoverRefusesARevokedCertificate(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{Nodes: 1})
	n1 := c.Nodes[0]

	// The running node must not load the certificate that is about to be revoked, so that goes into another directory.
	credentials := auth.Directory(filepath.Join(t.TempDir(), "credentials"))
	certs.CopyCA(credentials)
	request := auth.Request{Identity: auth.Node.Named(n1.ID)}
	leaked, err := credentials.Issue(request)
	must(t, err)
	outputOf(t, "access", "revoke", "--serial", leaked.Self().Serial(), "--nodes="+n1.RPC)
	must(t, n1.Stop(cluster.Patience))

	command := []string{"cluster", "recover", "--data-dir", filepath.Join(c.Dir, n1.ID), "--credentials", leaked.Path()}
	expectFailure(t, 1, command, leaked.Self().Serial(), "is revoked", "concordat cert issue node n1")

	_, err = credentials.Issue(request)
	must(t, err)
	expectAll(t, outputOf(t, command...), "n1 is now the only member of generation 2")
}
