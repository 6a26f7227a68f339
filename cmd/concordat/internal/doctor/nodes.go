package doctor

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/clusterstatus"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxLag is the replication lag, in log entries, above which doctor warns.
const maxLag = 1000

// examineNodes checks that there is a leader and that the nodes are reachable and agree with each other. It also
// reports the alerts that are missing from listed, as happens if the leader is down or cannot reach a node.
func examineNodes(sum *clusterstatus.Status, listed []*pb.Alert) (list []Finding) {
	if sum.Leader == "" {
		list = append(list, Finding{"cluster", Broken, "leader", "no leader is ready", "check that a majority of the nodes are running and can reach each other: concordat cluster status"})
	} else {
		list = append(list, Finding{"cluster", Fine, "leader", sum.Leader + " is the leader", ""})
	}
	for _, n := range sum.Best.GetNodes() {
		if !n.GetVoter() {
			list = append(list, Finding{"node/" + n.GetId(), Advice, "learner", "has not caught up, and does not vote",
				"if this persists, read its log and check that the leader can reach " + n.GetRaftAddress() + ", or run: " + shell.Command("concordat cluster remove", n.GetId())})
		}
	}
	for _, n := range sum.Nodes {
		if errors.As(n.Err, new(*auth.CertificateError)) {
			list = append(list, Finding{"node at " + n.Address, Broken, "credentials", n.Err.Error(), "install current credentials in the process that the message names"})
			continue
		}
		if n.Err != nil {
			list = append(list, Finding{"node at " + n.Address, Broken, "reachable", n.Err.Error(), "start the node or fix its network"})
			continue
		}
		st := n.Status
		about := "node/" + st.GetNode()
		list = append(list, Finding{about, Fine, "reachable", "answers at " + n.Address + explain.IfSet(", when asked through the node at %s", n.Relay), ""})
		if st.GetWaiting() != "" {
			list = append(list, Finding{about, Broken, "cluster", "belongs to no cluster", st.GetWaiting()})
			continue
		}
		if st.GetClusterId() != sum.Best.GetClusterId() && st.GetClusterId() != "" {
			list = append(list, Finding{about, Broken, "cluster", "belongs to cluster " + st.GetClusterId() + ", the others to " + sum.Best.GetClusterId(), "remove its address from --nodes, or, if it should be in this cluster, restart it with its own --data-dir"})
		}
		if lag := sum.Lag(st); lag > maxLag {
			list = append(list, Finding{about, Advice, "lag", fmt.Sprintf("is %d log entries behind", lag), "check its disk and network; if it does not catch up, read its log"})
		}
		if st.GetVersion() != sum.Best.GetVersion() {
			list = append(list, Finding{about, Advice, "version", "runs " + st.GetVersion() + ", " + sum.Best.GetNode() + " runs " + sum.Best.GetVersion(), "finish the upgrade"})
		}
		for _, alert := range st.GetAlerts() {
			name, _, _ := strings.Cut(alert, " ")
			isSame := func(a *pb.Alert) bool {
				return a.GetName() == name && (a.GetSource() == about || a.GetSource() == "cluster")
			}

			switch {
			case name == "impaired": // the leader also reports other nodes
				_, summary, _ := strings.Cut(alert, ": ")
				list = append(list, Finding{"cluster", Broken, "impaired", cmp.Or(summary, alert),
					"check the process, disk and firewall of the named node, and do not stop any other node until it is healthy"})
			case slices.ContainsFunc(listed, isSame):
			case strings.HasPrefix(alert, name+" "+about+" "):
				list = append(list, Finding{about, levelOf(alerting.Severity(name)), name, alert, "concordat alerts list"})
			default:
				list = append(list, Finding{"cluster", levelOf(alerting.Severity(name)), name, alert, "concordat alerts list"})
			}
		}
	}
	return list
}

// levelOf returns the level of a finding that reports an alert.
func levelOf(severity pb.Alert_Severity) string {
	if severity == pb.Alert_CRITICAL {
		return Broken
	}
	return Advice
}
