package doctor

import (
	"maps"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// examineAgents checks the agents inside the nodes.
func examineAgents(answers []*pb.StatisticsResponse) (list []Finding) {
	var nodes []string
	agents := map[string]map[string]*pb.AgentStatus{} // by database and node
	for _, answer := range answers {
		node := answer.GetStatus().GetNode()
		nodes = append(nodes, node)
		for _, a := range answer.GetAgents() {
			if agents[a.GetName()] == nil {
				agents[a.GetName()] = map[string]*pb.AgentStatus{}
			}
			agents[a.GetName()][node] = a
		}
	}

	slices.Sort(nodes)
	nodes = slices.Compact(nodes)
	for _, name := range slices.Sorted(maps.Keys(agents)) {
		list = append(list, compareAgents(name, nodes, agents[name])...)
	}
	return list
}

// compareAgents checks that all nodes serve one database, and in the same way. agents has the nodes that list it.
func compareAgents(name string, nodes []string, agents map[string]*pb.AgentStatus) (list []Finding) {
	const sameFile = "give all nodes the same --databases-file, and reload them (SIGHUP) or restart them one at a time"

	// A problem of one node only reduces the redundancy, as long as another node serves the database.
	problemLevel := Broken
	for _, a := range agents {
		if a.GetProblem() == "" {
			problemLevel = Advice
		}
	}

	settings := nodesByValue{}
	data := nodesByValue{}
	for _, node := range nodes {
		about := "node/" + node
		subject := "database " + name
		a := agents[node]
		switch {
		case a == nil:
			others := strings.Join(slices.Sorted(maps.Keys(agents)), ", ")
			list = append(list, Finding{about, Advice, subject, "is not in this node's list, but is listed by " + others, sameFile})
			continue
		case a.GetProblem() != "":
			list = append(list, Finding{about, problemLevel, subject, a.GetProblem(), "fix the cause; the node keeps trying, and needs a reload only if you change its --databases-file"})
		default:
			list = append(list, Finding{about, Fine, subject, "is served", ""})
		}

		settings.add(a.GetSettings(), node)
		if a.GetIncarnation() != "" {
			data.add("incarnation "+a.GetIncarnation(), node)
		}
	}

	if len(settings) > 1 {
		list = append(list, Finding{"participant/" + name, Advice, "settings", "differ between the nodes: " + settings.String(), sameFile})
	}
	if len(data) > 1 {
		list = append(list, Finding{"participant/" + name, Broken, "DSN", "points to different databases on different nodes: " + data.String(), sameFile})
	}
	return list
}

// inNode reports whether an endpoint is that of an agent inside a node.
func inNode(endpoint string) bool {
	node, _ := rpc.SplitEndpoint(endpoint)
	return node != ""
}

// nodesByValue groups nodes by a value on which they should agree.
type nodesByValue map[string][]string

func (g nodesByValue) add(value, node string) { g[value] = append(g[value], node) }

func (g nodesByValue) String() string {
	var groups []string
	for value, nodes := range g {
		groups = append(groups, strings.Join(nodes, ", ")+" ("+value+")")
	}
	slices.Sort(groups)
	return strings.Join(groups, "; ")
}
