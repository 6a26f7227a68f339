package fsm

import "github.com/concordat-tx/concordat/fsm/fsmpb"

// NodeAddress holds the client-facing addresses of a coordinator node.
type NodeAddress struct {
	ID          string
	RPCAddress  string
	HTTPAddress string
}

// applyEstablish records a new leader and its addresses. The first Establish also sets the cluster id.
func (m *Machine) applyEstablish(index, term uint64, c *fsmpb.Establish) Result {
	if len(c.GetClusterId()) > maxNodeIDBytes || !withinLimits(c.GetNode()) {
		return malformed("establish: cluster id of at most 64 bytes, node id of 64, addresses of 256")
	}
	if m.clusterID == "" {
		m.clusterID = c.GetClusterId()
		m.generation = 1
	}
	m.term = term
	m.leaderID = c.GetNode().GetId()
	m.announce(c.GetNode())
	m.setTrustDomain(index, c.GetTrustDomain())
	return Result{}
}

func (m *Machine) applyAnnounce(n *fsmpb.NodeAddress) Result {
	if n.GetId() == "" || !withinLimits(n) {
		return malformed("node: id of 1 to 64 bytes, addresses of at most 256")
	}
	m.announce(n)
	return Result{}
}

func withinLimits(n *fsmpb.NodeAddress) bool {
	return len(n.GetId()) <= maxNodeIDBytes && len(n.GetRpcAddress()) <= MaxEndpointBytes && len(n.GetHttpAddress()) <= MaxEndpointBytes
}

func (m *Machine) announce(n *fsmpb.NodeAddress) {
	if n.GetId() != "" {
		m.nodes[n.GetId()] = NodeAddress{ID: n.GetId(), RPCAddress: n.GetRpcAddress(), HTTPAddress: n.GetHttpAddress()}
	}
}

// StartGeneration turns a state from a backup or a surviving node into the first state of a new log, at the given
// index. Every since value and watch position below index expires.
func (m *Machine) StartGeneration(generation uint32, index uint64) {
	m.advanceGeneration(generation, index)
	m.index = index
	m.leaderID = ""
	// A client of a restored copy must not discover the original nodes. Their addresses move to keys that are not valid
	// node ids, where they only help to identify the cluster.
	former := map[string]NodeAddress{}
	for _, n := range m.nodes {
		id := "@" + n.RPCAddress
		former[id] = NodeAddress{ID: id, RPCAddress: n.RPCAddress}
	}
	m.nodes = former
}
