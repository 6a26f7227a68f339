package node

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/retry"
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
	}
	notifier.Run(ctx)
}

// monitor evaluates the node's own alerts until ctx is done. While the disk is nearly full, it blocks new
// transactions and tries to transfer the leadership.
func (n *Node) monitor(ctx context.Context) {
	joining := map[string]time.Time{}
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
		if overdue := n.overdueJoins(joining); len(overdue) > 0 {
			add(alertJoin, len(overdue), fmt.Sprintf("for over %s, %s", n.cfg.AlertAfter, strings.Join(overdue, ", and ")),
				"the new node logs the reason as 'still joining'; to abandon a learner, run 'concordat cluster remove NODE'")
		}
		if failing := n.failingAgents(); len(failing) > 0 {
			add(alertAgent, len(failing), "this node cannot serve these databases: "+strings.Join(failing, ", "),
				"'concordat doctor' and the node's log show the cause; a database stays usable while another node serves it")
		}
		if n.Leads() {
			alerts = append(alerts, n.unopenedDatabases()...)
		}
		if impairments := n.replica.Impairments(); len(impairments) > 0 {
			add(alertImpaired, len(impairments), strings.Join(impairments, "; "),
				"check the process, disk and firewall of the named node, and do not stop any other node until it is healthy")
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

// overdueJoins describes the joins that have not completed within AlertAfter. The leader reports learners, and a new
// voter the member that it has yet to remove. since holds when each problem was first seen.
func (n *Node) overdueJoins(since map[string]time.Time) (overdue []string) {
	var problems []string
	st := n.replica.Status()
	if st.Voter && st.Replaces != "" {
		problems = append(problems, fmt.Sprintf("%s votes, but has not removed %s", st.NodeID, st.Replaces))
	}
	for _, m := range st.Members {
		if !m.Voter && st.Leading != nil {
			problems = append(problems, fmt.Sprintf("the learner %s at %s has not caught up", m.ID, m.Address))
		}
	}
	maps.DeleteFunc(since, func(problem string, _ time.Time) bool { return !slices.Contains(problems, problem) })
	for _, problem := range problems {
		if since[problem] = cmp.Or(since[problem], time.Now()); time.Since(since[problem]) > n.cfg.AlertAfter {
			overdue = append(overdue, problem)
		}
	}
	return overdue
}
