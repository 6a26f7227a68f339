package node

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The names of the alerts of a node.
const (
	alertDisk        = "disk_reserve" // free disk space is below the reserve
	alertCertificate = "certificate"  // it expires soon, or its file cannot be reloaded
	alertStranger    = "stranger"     // this node has refused another, or was refused
	alertAgent       = "agent"        // this node cannot serve a database of its list
	alertJoin        = "join"         // a learner does not catch up, or a replaced member is not removed
	alertImpaired    = "impaired"     // this node is slow or stuck or, at the leader, another voter does not answer
)

const (
	joinAction     = "the new node logs the reason as 'still joining'; to abandon a learner, run 'concordat cluster remove NODE'"
	impairedAction = "check the process, disk and firewall of the named node, and do not stop any other node until it is healthy"
)

// monitorEvery is how often a node evaluates its own alerts.
const monitorEvery = time.Second

// notify posts alerts to the webhook until ctx ends.
func (n *Node) notify(ctx context.Context, alerts func() []*pb.Alert) {
	scheme := "https://"
	if n.cfg.Credentials == nil {
		scheme = "http://"
	}
	notifier := alerting.Notifier{
		URL: n.cfg.AlertWebhook, Repeat: n.cfg.AlertRepeat, GeneratorURL: scheme + n.cfg.Cluster.HTTPAddress + "/",
		Alerts: alerts, ClusterID: n.api.ClusterID, Posts: n.posts, Logger: n.log, Transport: n.cfg.AlertTransport,
		WarmUp: n.cfg.AlertWarmUp(),
	}
	notifier.Run(ctx)
}

// monitor evaluates the node's own alerts until ctx is done. While the disk is nearly full, it blocks new
// transactions and tries to transfer the leadership.
func (n *Node) monitor(ctx context.Context) {
	var replacing problems
	for ; ctx.Err() == nil; retry.Sleep(ctx, monitorEvery) {
		var alerts []*pb.Alert
		add := func(name string, count int, summary, action string) {
			alerts = append(alerts, &pb.Alert{
				Name: name, Severity: alerting.Severity(name), Source: "node/" + n.cfg.Cluster.NodeID, Count: uint64(count), Summary: summary, Action: action,
			})
		}
		disk, err := n.replica.DiskSpace()
		low := err == nil && disk.FreePercent() < n.cfg.DiskReserve*100
		n.diskLow.Store(low)
		if low {
			add(alertDisk, 0, fmt.Sprintf("the disk of %s has %.1f %% left, the reserve is %.1f %%: no new transactions",
				n.cfg.Cluster.DataDir, disk.FreePercent(), n.cfg.DiskReserve*100), "free disk space")
		}
		if err := n.cfg.Credentials.Problem(); err != nil {
			add(alertCertificate, 0, err.Error(), auth.Remedy)
		}
		if refusals := n.replica.Refusals(); len(refusals) > 0 {
			const shown = 3
			add(alertStranger, len(refusals),
				"a connection between nodes was refused: "+strings.Join(refusals[:min(len(refusals), shown)], "; "),
				"stop a node that was removed; give a restored copy or another cluster its own --peers; "+
					"stop a node whose disk was wiped or restored, or that a recovery has left behind, and run 'concordat cluster replace' with its flags")
		}
		if summary := replacing.overdue(n.unfinishedReplacement(), n.cfg.AlertAfter); summary != "" {
			add(alertJoin, 1, summary, joinAction)
		}
		if failing := n.failingAgents(); len(failing) > 0 {
			add(alertAgent, len(failing), "this node cannot serve these databases: "+strings.Join(failing, ", "),
				"'concordat doctor' and the node's log show the cause; a database stays usable while another node serves it")
		}
		if impairments := n.replica.Impairments(); len(impairments) > 0 {
			add(alertImpaired, len(impairments), strings.Join(impairments, "; "), impairedAction)
		}
		n.alerts.Replace(alerts)
		if low && n.Leads() {
			n.log.Warn("this node leads and its disk is nearly full; transferring the leadership")
			if _, err := n.api.HandOver(ctx, ""); err != nil {
				n.log.Warn("leadership transfer failed; this node rejects new transactions until disk space is freed", "error", err)
			}
		}
	}
}

// leaderAlerts returns what the leading node knows about the other nodes, and about databases that are not registered.
// These are alerts of the cluster, so that the next leader continues them under the same labels.
func (n *Node) leaderAlerts() []*pb.Alert {
	alerts := n.unopenedDatabases()
	add := func(name string, count int, summary, action string) {
		a := alert.New(name, "", summary, action)
		a.Count = uint64(count)
		alerts = append(alerts, a)
	}

	if impairments := n.replica.ImpairedFollowers(); len(impairments) > 0 {
		add(alertImpaired, len(impairments), strings.Join(impairments, "; "), impairedAction)
	}

	var learners []string
	for _, m := range n.replica.Status().Members {
		if !m.Voter {
			learners = append(learners, fmt.Sprintf("the learner %s at %s has not caught up", m.ID, m.Address))
		}
	}
	if summary := n.learners.overdue(learners, n.cfg.AlertAfter); summary != "" {
		add(alertJoin, len(learners), summary, joinAction)
	}
	return alerts
}

// unfinishedReplacement describes the member that this node has yet to remove, if there is one.
func (n *Node) unfinishedReplacement() []string {
	if st := n.replica.Status(); st.Voter && st.Replaces != "" {
		return []string{fmt.Sprintf("%s votes, but has not removed %s", st.NodeID, st.Replaces)}
	}
	return nil
}

// problems holds when each current problem was first seen. The zero value is ready to use.
type problems struct{ since map[string]time.Time }

// overdue replaces the problems, and describes those that have lasted longer than after. It returns "" if there are none.
func (p *problems) overdue(current []string, after time.Duration) string {
	since := map[string]time.Time{}
	var overdue []string
	for _, problem := range current {
		since[problem] = cmp.Or(p.since[problem], time.Now())
		if time.Since(since[problem]) > after {
			overdue = append(overdue, problem)
		}
	}
	p.since = since

	if len(overdue) == 0 {
		return ""
	}
	return fmt.Sprintf("for over %s, %s", after, strings.Join(overdue, ", and "))
}
