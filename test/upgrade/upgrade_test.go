//go:build soak

package upgrade

import (
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestUpgradeToNextVersion(t *testing.T) {
	older := thisTree()
	newer := buildNextVersion(t)
	r := startRollout(t, older, localcluster.Config{Participants: []string{"seats", "payments"}})
	r.awaitVersion(older.maxVersion)
	load := r.StartLoad("seats", "payments")
	r.progress = load.AwaitProgress
	r.upgradeAndDowngrade(older, newer, r.Processes()[1:])

	// Every node has run the newer release, but one is down. It may come back with the older one.
	n1, n2, n3 := r.Nodes[0], r.Nodes[1], r.Nodes[2]
	r.roll(newer, n1.Process, n2.Process)
	r.lead(n1)
	must(t, n2.Stop(cluster.Patience))
	r.roll(newer, n3.Process)
	r.awaitLog("waiting_for=n2")
	r.roll(older, n2.Process)
	r.awaitVersion(older.maxVersion)

	r.roll(newer, n2.Process)
	r.awaitVersion(newer.maxVersion)
	r.awaitLog(featureUsed)

	// The older release now refuses to run, and leaves the data intact.
	r.replace(n3.Process, older)
	eventually.True(t, "the older release exits", func() bool { return !n3.Running() })
	if err := n3.Crashed(); !strings.Contains(err.Error(), fsm.ErrUnsupportedVersion.Error()) {
		t.Errorf("the error does not say what to do: %v", err)
	}
	r.roll(newer, n3.Process)
	load.Finish()
}
