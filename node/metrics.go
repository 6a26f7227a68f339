package node

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
)

// collect reads the metrics of the replica and its state at scrape time.
func (n *Node) collect(ch chan<- prometheus.Metric) {
	metric := func(kind prometheus.ValueType, name, help string, v float64, labels ...string) { // name, value, ...
		var names, values []string
		for i := 0; i < len(labels); i += 2 {
			names = append(names, labels[i])
			values = append(values, labels[i+1])
		}
		ch <- prometheus.MustNewConstMetric(prometheus.NewDesc("concordat_"+name, help, names, nil), kind, v, values...)
	}
	gauge := func(name, help string, v float64, labels ...string) {
		metric(prometheus.GaugeValue, name, help, v, labels...)
	}
	n.collectReplica(gauge)
	n.collectState(gauge)
	n.coordinator.Gauges(gauge)
	metric(prometheus.CounterValue, "raft_snapshot_installs_total",
		"Number of Raft snapshots that this node received from a leader.", float64(n.replica.Status().SnapshotInstalls))

	alerts := map[string]int{alertDisk: 0, alertCertificate: 0, alertStranger: 0, alertJoin: 0, alertAgent: 0, alertImpaired: 0}
	for _, name := range alert.Names {
		alerts[name] = 0
	}
	for _, a := range append(n.alerts.List(), n.coordinator.Alerts()...) {
		alerts[a.GetName()]++
	}
	for name, count := range alerts {
		gauge("alerts",
			"Number of alerts firing on this node, by alert name. On the leader, this includes cluster-wide "+
				"alerts.", float64(count), "kind", name)
	}
}

// collectReplica reports the Raft and disk gauges.
func (n *Node) collectReplica(gauge coordinator.GaugeFunc) {
	r := n.replica
	st := r.Status()
	contact := st.LastContact.Seconds()
	if contact < 0 {
		contact = -1
	}
	gauge("raft_state", "Always 1. The label gives this node's current Raft role.", 1, "role", st.Role)
	gauge("raft_term", "Current Raft term of this node.", float64(st.Term))
	gauge("raft_last_index", "Index of the last entry in this node's Raft log.", float64(st.LastIndex))
	gauge("raft_commit_index",
		"Index of the last Raft log entry that this node knows to be committed.", float64(st.CommitIndex))
	gauge("raft_applied_index",
		"Raft log index of the last command that this node applied to its state.", float64(st.AppliedIndex))
	gauge("raft_snapshot_index",
		"Index of the last log entry included in this node's latest Raft snapshot.", float64(st.SnapshotIndex))
	gauge("raft_last_contact_seconds",
		"Time since this node last heard from a leader. The value is 0 on the leader itself, and -1 before the "+
			"first contact.", contact)
	gauge("raft_queue_commands",
		"Number of commands waiting to be appended to the Raft log.", float64(st.QueuedCommands))
	gauge("raft_voters",
		"Number of voting members in the cluster, according to this node's Raft log.", float64(len(st.Voters())))
	gauge("cluster_info", "Always 1. The labels identify the node and its cluster.", 1, "cluster_id", st.ClusterID, "node_id", st.NodeID)
	if n.Leads() {
		for peer, age := range r.PeerContacts() {
			gauge("raft_peer_contact_seconds",
				"Age of the most recent Raft request that the peer has acknowledged. Leader only.",
				age.Seconds(), "peer", peer)
		}
	}
	if bytes, err := r.LogBytes(); err == nil {
		gauge("raft_log_bytes",
			"Size of the Raft log file. The file never shrinks, but freed space is reused.", float64(bytes))
	}
	if disk, err := r.DiskSpace(); err == nil {
		gauge("disk_free_ratio",
			"Fraction of space that is free (0 to 1) on the file system that holds the data directory.",
			disk.FreePercent()/100)
	}
	gauge("disk_reserve_ratio",
		"Value of --disk-reserve. The leader rejects new transactions while its concordat_disk_free_ratio is "+
			"below this value.", n.cfg.DiskReserve)
}

// collectState reports the gauges of the replicated state.
func (n *Node) collectState(gauge coordinator.GaugeFunc) {
	registered := map[fsm.ParticipantState]int{fsm.ParticipantActive: 0, fsm.ParticipantDraining: 0, fsm.ParticipantRemoved: 0}
	unfinished := map[string]int{}
	var live, finished, outcomes, manual int
	n.replica.View(func(m *fsm.Machine) {
		live = m.UnfinishedCount()
		finished = m.FinishedCount()
		outcomes = m.OutcomeCount()
		manual = len(m.NeedsOperator())
		for _, p := range m.Participants() {
			registered[p.State]++
			// The registry keeps removed names forever. Omit them here.
			if n := m.UnsettledBranches(p.Name); p.State != fsm.ParticipantRemoved || n > 0 {
				unfinished[p.Name] = n
			}
		}
	})
	gauge("state_unfinished",
		"Number of transactions that are undecided or still have unsettled branches.", float64(live))
	gauge("state_finished",
		"Number of finished transactions that are still retained with full details.", float64(finished))
	gauge("state_outcomes",
		"Number of compact records, which hold only an id and an outcome. They are kept for older finished "+
			"transactions and for runs that the cluster has barred from committing.", float64(outcomes))
	gauge("state_needs_operator", "Number of transactions waiting for an operator to resolve them.", float64(manual))
	for state, n := range registered {
		gauge("registry_participants",
			"Number of registered participants, by state: active, draining or removed.",
			float64(n), "state", state.String())
	}
	for name, n := range unfinished {
		gauge("participant_unfinished",
			"Number of unsettled branches at the participant, according to this node's copy of the replicated "+
				"state.", float64(n), "participant", name)
	}
}
