package console

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/chromedp/chromedp"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// Every action is refused for a viewer, and done and recorded for an operator.
func TestActions(t *testing.T) {
	testgroup.Gate(t)
	t.Parallel()
	f := start(t, localcluster.Config{})
	f.leaveInDoubt("stuck")
	viewer := f.openNode(f.Follower(), "viewer/bob")
	operator := f.openNode(f.Follower(), "operator/ann")
	act := func(view, action, method string) {
		t.Helper()
		button := "[name=" + action + "]"
		reason := action + " in " + view + " ✓"
		viewer.visit(view)
		viewer.until(`document.querySelector(%q).disabled`, button)
		viewer.until(`(document.querySelector(%q).onclick(), true)`, button) // as with the developer tools
		viewer.enter(reason)
		viewer.shows("viewer/bob has the role viewer, which may not call " + method)
		viewer.press("dialog [type=button]")

		operator.visit(view)
		operator.press(button)
		operator.until(`document.querySelector('dialog[open] .effects li')`)
		operator.enter(reason)
		operator.until(`!document.querySelector('dialog').open`)
		log, err := f.Client.ListAudit(t.Context(), &pb.ListAuditRequest{})
		must(t, err)
		records := slices.DeleteFunc(log.GetRecords(), func(r *pb.AuditRecord) bool { return r.GetReason() != reason })
		byOther := func(r *pb.AuditRecord) bool { return r.GetCaller() != "operator/ann" }
		if len(records) == 0 || slices.ContainsFunc(records, byOther) || records[0].GetMethod() != method || records[0].GetResult() != "OK" {
			t.Errorf("%s: the audit log has %v", reason, records)
		}
	}

	act("transaction?id=stuck", "retry", "Coordinator.Retry")
	operator.shows("Transactions retried: 1.")
	act("participant?name=payments", "retry", "Coordinator.Retry")
	act("transaction?id=stuck", "give-up", "Coordinator.Resolve")
	f.await("stuck", (*pb.TransactionResponse).GetNeedsOperator)
	operator.visit("transactions?needs_operator=true")
	operator.focus("[title=stuck]")
	act("transaction?id=stuck", "acknowledge", "Coordinator.Resolve")
	f.await("stuck", func(t *pb.TransactionResponse) bool { return !t.GetNeedsOperator() })

	successor := f.Follower()
	act("members", "transfer", "Cluster.TransferLeadership")
	operator.shows(successor.ID + " is the leader.")

	downloads := t.TempDir()
	must(t, chromedp.FromContext(operator.ctx).Browser.Call(operator.ctx, "Browser.setDownloadBehavior", object{"behavior": "allow", "downloadPath": downloads}, nil))
	for _, id := range []string{"first", "second"} {
		f.begin(id, put("seats", id), put("payments", id))
	}
	act("backups", "backup", "Backups.Create")
	f.begin("third", put("seats", "third"), put("payments", "third"))
	act("transaction?id=third", "abort", "Coordinator.Abort")
	f.awaitOutcome("third", pb.Outcome_ABORT)

	// In a cluster that is restored from the download, both transactions wait for an operator's decision.
	var files []string
	eventually.True(t, "the browser saves the backup", func() bool {
		files, _ = filepath.Glob(filepath.Join(downloads, "*.backup"))
		return len(files) == 1
	})
	f = fixture{Cluster: cluster.Plan(t, localcluster.Config{Nodes: 1}), t: t}
	restore := exec.Command(cluster.Program("concordat"), "cluster", "restore", files[0], "--id", "n1", "--data-dir", filepath.Join(f.Dir, "n1"))
	restore.Stderr = os.Stderr
	must(t, restore.Run())
	f.Restart(f.Nodes[0].Process)
	for identity, p := range map[string]*page{"viewer/bob": viewer, "operator/ann": operator} {
		p.do(chromedp.Navigate(f.URL(f.MustLead())))
		f.signIn(p, identity)
	}
	act("transaction?id=first", "decide-commit", "Coordinator.Resolve")
	f.awaitOutcome("first", pb.Outcome_COMMIT)
	act("transaction?id=second", "decide-abort", "Coordinator.Resolve")
	f.awaitOutcome("second", pb.Outcome_ABORT)
}
