package e2e

import (
	"net/http"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// Every transaction of an application fails before its commit. An operator learns of it in each of the usual places.
func TestOperatorSeesAnOutage(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{Nodes: 1, ServerArgs: []string{"--alert-after", "100ms"}})
	node := c.Nodes[0]

	eventually.True(t, "the metric of the Prometheus rule shows the alert", func() bool {
		const report = `{"report": {"failure": "UNAVAILABLE"}}`
		cluster.Request(t.Context(), http.MethodPost, "https://"+node.HTTP+"/v1/transactions/booking-1:report", nil, report).Expect(t, http.StatusOK)
		metrics := cluster.Request(t.Context(), http.MethodGet, "https://"+node.HTTP+"/metrics", nil, "")
		return strings.Contains(metrics.Body, `concordat_alerts{kind="outage"} 1`)
	})

	expectAll(t, outputOf(t, "alerts", "list", "--nodes", node.RPC), "critical", "outage", "most transactions of operator/admin fail", "UNAVAILABLE", "tx list --failed")
	shell := &dev{t: t}
	expectAll(t, shell.shell("! concordat doctor --nodes "+node.RPC), "BROKEN  cluster, outage: most transactions of operator/admin fail", "UNAVAILABLE")
}
