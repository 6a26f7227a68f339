//go:build soak

package procedures

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/overlay"
)

func TestChangeAddresses(t *testing.T) {
	d := deployAll(t)
	d.stop("n1", "n2", "n3")
	for id, host := range d.hosts {
		d.hosts[id] = host + "0"
		d.run("sed -i 's/%s:/%s:/g' ca/*.yaml", host, d.hosts[id])
	}
	d.start("n1", "n2", "n3")
	d.restartApps()

	// The operator has skipped the first step.
	d.system().WantDiagnosis(t, "certificate: is not valid for "+d.hosts["n1"])
	if _, err := d.book(d.apps[allLanguages()[0]], 1); err == nil {
		t.Error("doctor objects to certificates that work")
	}

	for id, host := range d.hosts {
		d.run("concordat cert issue node %s --hosts %s", id, host)
	}
	d.reload()
	d.wantWorking()
}

func TestAddAndRemoveNode(t *testing.T) {
	d := deployAll(t)
	host := d.network + "4"
	d.run("concordat cert issue node n4 --hosts %s", host)
	d.spawn("n4", fmt.Sprintf("server %s --peers n4=%s:7101,n1=%s:7101", d.nodeFlags("n4"), host, d.hosts["n1"]))
	d.awaitVoter("n4")
	d.wantWorking()

	d.run("concordat cluster remove n1")
	d.hosts = map[string]string{"n4": host} // so that the applications must use the new node
	d.restartApps()
	d.wantWorking()
}

func TestReplaceNode(t *testing.T) {
	d := deploy(t, harness.Postgres)
	d.destroy("n3")
	d.system().WantDiagnosis(t, d.hosts["n3"])
	d.spawn("n3", fmt.Sprintf("cluster replace n3 %s:7001 %s", d.hosts["n1"], d.nodeFlags("n3")))
	d.awaitVoter("n3")
	d.run("concordat cluster transfer n3")
	d.wantWorking()

	// The procedure for systemd.
	d.destroy("n2")
	d.run("concordat cluster remove n2; concordat access reinstate node/n2")
	d.start("n2")
	d.awaitVoter("n2")
	d.run("concordat cluster transfer n2")
	d.wantWorking()
}

// A healthy node is removed while another is down, which costs the quorum until that one returns.
func TestForceNodeRemoval(t *testing.T) {
	d := deploy(t, harness.Postgres)
	d.run("concordat cluster transfer n1")
	d.stop("n3")
	d.run("concordat cluster remove n2 --force --reason compromised")
	_ = d.processes["n2"].Kill() // it may have exited
	delete(d.hosts, "n2")
	d.system().WantDiagnosis(t, "no leader is ready")

	d.start("n3")
	d.awaitVoter("n3")
	d.wantWorking()
}

// buildNextRelease builds this tree with one more cluster version. test/upgrade also changes the formats.
func buildNextRelease(t *testing.T) (program string) {
	edits, err := overlay.Write(harness.Root(), t.TempDir(), "", []overlay.Edit{
		overlay.Replace("fsm/version.go", "const MaxVersion = ", "const MaxVersion = 1 + "),
	})
	must(t, err)
	program = filepath.Join(t.TempDir(), "concordat")
	if out, err := exec.CommandContext(t.Context(), "go", "build", "-C", harness.Root(), "-overlay", edits, "-o", program, "./cmd/concordat").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return program
}

// Two nodes try the next release and are downgraded. Then all three are upgraded.
func TestRollingUpgrade(t *testing.T) {
	newer := buildNextRelease(t)
	d := deploy(t, harness.Postgres)
	d.run("concordat cluster backup before.backup")
	d.setUp(d.seats)
	d.setUp(d.payments)

	for _, d.program = range []string{newer, d.program} {
		d.restart("n2", "n3")
		d.run("concordat cluster transfer n2")
		d.wantWorking()
	}

	d.program = newer
	d.restartNodes()
	d.await("concordat cluster status", fmt.Sprint("cluster version ", fsm.MaxVersion+1))
	d.wantWorking()
}

func TestRestoreCluster(t *testing.T) {
	d := deploy(t, harness.Postgres)
	d.await("concordat cluster status", `\n0 unfinished`)
	d.run("concordat cert issue backup nightly; concordat cluster backup monday.backup --credentials ca/backup-nightly.pem")
	d.wantWorking()

	d.destroy("n1", "n2", "n3")
	d.run("CONCORDAT_CREDENTIALS= concordat cluster restore monday.backup --config ca/node-n1.yaml --data-dir n1")
	d.start("n1", "n2", "n3")
	for _, name := range []string{"seats", "payments"} {
		d.run("%s", d.await("concordat doctor", "concordat participants add "+name+" --endpoint n1@[0-9.:]+"))
	}
	d.restartApps()
	d.wantWorking()
}

// The restored copy has the same list of databases, and must not disturb the original.
func TestRehearseRestore(t *testing.T) {
	d := deploy(t, harness.Postgres)
	d.run("concordat cluster backup monday.backup")
	d.run("sed 's/:7/0:7/g' ca/node-n1.yaml >ca/node-spare.yaml")
	d.run("CONCORDAT_CREDENTIALS= concordat cluster restore monday.backup --config ca/node-spare.yaml --data-dir spare")
	d.start("spare")

	atSpare := " --nodes " + d.hosts["n1"] + "0:7001"
	d.await("concordat tx list"+atSpare, "COMMIT")
	d.await("concordat doctor"+atSpare, "database payments: the agent cannot register")
	d.wantWorking()
}

// Two nodes are lost while a booking has committed in seats, and is still prepared in payments.
func TestRecoverFromQuorumLoss(t *testing.T) {
	onEachEngine(t, func(d *deployment) {
		t := d.t
		d.await("concordat cluster status", `\n0 unfinished`)
		d.stop("n3") // the survivor misses the decision
		id := d.bookWithoutAgents(1)
		d.destroy("n1", "n2")
		d.updatePasswordFile()

		d.start("n3")
		d.system().WantDiagnosis(t, "no leader is ready")
		for _, command := range []string{"alerts list", "participants prepared", "tx explain " + id} {
			d.await("concordat "+command, "no leader, which this command needs")
		}
		d.stop("n3")

		d.run("CONCORDAT_CREDENTIALS= concordat cluster recover --config ca/node-n3.yaml --data-dir n3")
		d.start("n3")
		d.await("concordat cluster status", "Leader, ready")
		d.start("n1", "n2")
		d.system().WantDiagnosis(t, "lost_decision")
		d.await("concordat cluster status", " 1 need an operator")

		d.await("concordat tx explain "+id, "has COMMITTED at seats")
		d.await("concordat tx resolve --abort "+id, "has committed at seats, so an abort would")
		out := d.run("%s", d.await("concordat tx explain "+id, `concordat tx resolve \S+ --commit --run \w+`))
		if !strings.Contains(out, " at payments\nwarning: A service call that failed") || !d.payments.has(t, 1) {
			t.Errorf("want a warning and the payment, got:\n%s", out)
		}
		d.wantWorking()
	})
}

// The operator runs the recovery on every node, as some other products require.
func TestSeparateRecoveries(t *testing.T) {
	d := deploy(t, harness.Postgres)
	d.stop("n1", "n2", "n3")
	for id := range d.hosts {
		d.run("CONCORDAT_CREDENTIALS= concordat cluster recover --config ca/node-%s.yaml --data-dir %[1]s", id)
	}
	d.start("n1", "n2", "n3")
	d.system().WantDiagnosis(t, "n1 at .* n2 at .* n3 at .* recovered or restored separately")
	d.await("concordat cluster status", "recovered or restored separately")

	// One address does not reveal the others, but its leader sees them.
	alone := " --nodes " + d.hosts["n1"] + ":7001"
	d.await("concordat alerts list"+alone, "its agents in n2, n3 do not serve this cluster")
	for _, command := range []string{"doctor", "doctor" + alone, "alerts list" + alone} {
		if out, _ := d.try("concordat %s", command); strings.Contains(out, "participants accept") {
			t.Errorf("%s advises accepting a server:\n%s", command, out)
		}
	}

	d.run("concordat tx list --order newest%s", alone)
	d.stop("n1", "n2", "n3")
	d.await("concordat cluster recover --dry-run --data-dir n1/previous-*", "Its log ends in generation 1")
	d.run("mv n2 n2.old && mv n3 n3.old")
	d.start("n1")
	d.await("concordat cluster status", "Leader, ready")
	d.start("n2", "n3")
	d.awaitVoter("n2")
	d.awaitVoter("n3")
	d.wantWorking()
}
