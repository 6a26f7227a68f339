package doctor

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// standbyConnections is about the most that an agent opens while the leader uses another: one for each of its loops.
const standbyConnections = 8

// connectionUse is what the agents of one participant may take from their database server.
type connectionUse struct {
	participant string
	agents      int
	limits      *pb.ConnectionLimits // nil if unknown
}

// peak returns the connections under full load. Only the agent in use reaches its limit.
func (u connectionUse) peak() int {
	limit := int(u.limits.GetAgent())
	return limit + (u.agents-1)*min(limit, standbyConnections)
}

// examineConnections compares, for each database server, the connections of all its agents with max_connections.
func examineConnections(uses []connectionUse) (list []Finding) {
	servers := map[string][]connectionUse{}
	for _, u := range uses {
		if u.limits != nil {
			servers[u.limits.GetServer()] = append(servers[u.limits.GetServer()], u)
		}
	}

	for _, server := range slices.Sorted(maps.Keys(servers)) {
		list = append(list, compareConnections(servers[server]))
	}
	return list
}

// compareConnections returns the finding about the server that all of uses share.
func compareConnections(uses []connectionUse) Finding {
	var names []string
	idle := 0
	peak := 0
	for _, u := range uses {
		names = append(names, u.participant)
		idle += u.agents + 1 // the agent in use may keep two
		peak += u.peak()
	}
	slices.Sort(names)

	const maxNames = 5
	who := strings.Join(names[:min(len(names), maxNames)], ", ")
	if len(names) > maxNames {
		who += fmt.Sprintf(" and %d more", len(names)-maxNames)
	}

	limits := uses[0].limits
	f := Finding{About: "participant/" + names[0], Level: Fine, Subject: "connections", Message: fmt.Sprintf(
		"the agents of %s keep up to %d connections to their server while idle, and open about %d if all are busy; its max_connections is %d",
		who, idle, peak, limits.GetMaxConnections())}
	if reserved := limits.GetReserved(); reserved > 0 {
		f.Message += fmt.Sprintf(", of which %d are reserved", reserved)
	}

	if need := peak + int(limits.GetReserved()); need > int(limits.GetMaxConnections()) {
		f.Level = Advice
		f.Fix = fmt.Sprintf("to keep the agents from locking out the applications, raise max_connections to %d plus the applications' connections, "+
			"or lower max-connections for these databases, in --databases-file or in the flags of a separate agent", need)
	}
	return f
}
