package node

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// startAgents starts the agents that run inside this node. It does not wait for their databases.
func (n *Node) startAgents() {
	template := agent.Config{
		Logger: n.log.Named("agent"), Guard: n.guard, Metrics: n.metrics,
		AlertAfter:   min(n.cfg.AlertAfter, time.Hour), // the limit of an agent
		AlertWebhook: n.cfg.AlertWebhook, AlertRepeat: n.cfg.AlertRepeat, AlertTransport: n.cfg.AlertTransport,
	}
	n.cfg.Agents.Start(agent.Node{
		Config:   template.WithDefaults(),
		Endpoint: rpc.NodeEndpoint(n.cfg.Cluster.NodeID, n.cfg.Cluster.RPCAddress),
		Address:  n.cfg.RPCListener.Addr().String(),
		Dial:     append(slices.Clip(n.cfg.Dial), rpc.WithCredentials(n.cfg.Credentials)),

		// The data directory has the id before the log is replayed, so a restarted node connects without waiting for a leader.
		ClusterID: func() string { return n.replica.Status().ClusterID },
		Registry: func(name string) (p *fsm.Participant) {
			n.replica.View(func(m *fsm.Machine) { p = m.Participant(name) })
			return p
		},
	})
}

// failingAgents returns the names of the databases that this node has been unable to serve for AlertAfter.
func (n *Node) failingAgents() (names []string) {
	for _, a := range n.cfg.Agents.Status() {
		if a.GetProblemSeconds() > n.cfg.AlertAfter.Seconds() {
			names = append(names, a.GetName())
		}
	}
	return names
}

// unopenedDatabases returns an alert for each listed database that no agent has ever opened. The registry lacks such a
// database, so the leader's probes cannot find it.
func (n *Node) unopenedDatabases() (alerts []*pb.Alert) {
	for _, a := range n.cfg.Agents.Status() {
		registered := false
		n.replica.View(func(m *fsm.Machine) { registered = m.Participant(a.GetName()) != nil })
		if !registered && a.GetIncarnation() == "" && a.GetProblemSeconds() > n.cfg.AlertAfter.Seconds() {
			alerts = append(alerts, alert.NewDatabaseDown(a.GetName(), a.GetProblem()))
		}
	}
	return alerts
}
