package dbwatch

import (
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// maxInstances limits the instances that one agent may report.
	maxInstances = 16
	// maxListBytes limits a list of instances or agents in an alert or an error.
	maxListBytes = 1 << 10
)

// instanceName allows nothing that a shell or a terminal interprets, because alerts advise commands with that name.
var instanceName = regexp.MustCompile(`^[A-Za-z0-9._/-]+$`)

// sighting is an instance, and the agents that reach it.
type sighting struct {
	*pb.Instance
	agents      []string // their addresses; the one to call is first
	acceptsLoss bool     // all of them are configured to continue after a loss
	// disagreement is what the state must hold if this instance is the current one. It is nil if the survey has found no other.
	disagreement *fsm.Disagreement
}

// leftBehind reports whether the instance is a former primary that has kept running while a later one was admitted.
// A former primary that has since been a replica does not count: replication has overwritten its row.
func (s *sighting) leftBehind(d *fsm.Database) bool {
	return d.Instance != "" && s.GetAdmitted() && s.GetEpoch() < d.AdmittedEpoch
}

// lookAt asks one agent, and returns nil unless the agent reaches the given instance and no other.
func (w *watcher) lookAt(ctx context.Context, address, instance string, reconnect bool) *sighting {
	resp, err := w.listInstances(ctx, address, &pb.ListInstancesRequest{Reconnect: reconnect})
	if err != nil || len(resp.GetInstances()) != 1 || resp.GetInstances()[0].GetName() != instance {
		return nil
	}
	return &sighting{Instance: resp.GetInstances()[0], agents: []string{address}, acceptsLoss: resp.GetAcceptLostCommits()}
}

func (w *watcher) listInstances(ctx context.Context, address string, req *pb.ListInstancesRequest) (resp *pb.ListInstancesResponse, err error) {
	start := w.State.Now()
	timeout, observe := w.timeouts.forListInstances(req)
	err = w.client.CallAgent(ctx, address, timeout, func(ctx context.Context, agent pb.ParticipantClient) (err error) {
		resp, err = agent.ListInstances(ctx, req)
		return err
	})
	observe(resp)

	malformed := func(i *pb.Instance) bool {
		return len(i.GetName()) > fsm.MaxInstanceBytes || !instanceName.MatchString(i.GetName())
	}
	if len(resp.GetInstances()) > maxInstances || slices.ContainsFunc(resp.GetInstances(), malformed) {
		return nil, rpc.Errorf(rpc.ReasonInternal, "the agent at %s has sent an invalid list of instances", address)
	}

	if connected := req.GetReconnect() && len(resp.GetInstances()) > 0; connected {
		// The agent's figure may be that of an earlier connection, and ours may include its wait for a dead host of the DSN.
		w.backOff(min(time.Duration(resp.GetTookMs())*time.Millisecond, w.State.Now()-start))
	}
	return resp, err
}

// survey records which instances the agents reached when each opened a new connection.
type survey struct {
	sightings map[string]*sighting // by the name of the instance
	voters    int                  // an instance needs a majority of this many agents
	outsiders []string             // the former members that are still running, and whose agents have not answered
}

// survey asks all agents. See ListInstancesRequest for testWrite.
func (w *watcher) survey(ctx context.Context, testWrite string) survey {
	w.client.CompleteTakeover(ctx) // an operator's request may come before the first round
	w.hasNewAgent.Store(false)
	endpoints := w.client.EndpointsInUseFirst()

	responses := make([]*pb.ListInstancesResponse, len(endpoints))
	var calls sync.WaitGroup
	for i, e := range endpoints {
		if e.Usable() { // only then are its name, its incarnation and its fence known to be right
			calls.Go(func() {
				responses[i], _ = w.listInstances(ctx, e.Address, &pb.ListInstancesRequest{Reconnect: true, TestWrite: testWrite})
			})
		}
	}
	calls.Wait()

	// A new leader does not know yet whether the agents that are silent reach a working primary.
	d := w.State.Database(w.name)
	awaitsAgents := d != nil && d.Instance != "" && w.witnesses == nil && w.State.Now() < awaitAgentsFor

	s := survey{sightings: map[string]*sighting{}}
	for i, e := range endpoints {
		// A separate agent stays registered after it dies, so it normally does not count while it is silent. An agent
		// inside a node always counts: it is also silent when it cannot open the database, and a misconfigured node
		// must not become the majority as a result.
		if e.Usable() || e.InNode() || awaitsAgents {
			s.voters++
		}
		node, _ := rpc.SplitEndpoint(e.Address)
		if e.InNode() && e.Usable() && responses[i] == nil && !slices.Contains(w.State.Replica.MemberNodes(), node) {
			s.outsiders = append(s.outsiders, node)
		}
		for _, instance := range responses[i].GetInstances() {
			seen := s.sightings[instance.GetName()]
			if seen == nil {
				seen = &sighting{Instance: instance, acceptsLoss: true}
				s.sightings[instance.GetName()] = seen
			}
			if !slices.Contains(seen.agents, e.Address) {
				seen.agents = append(seen.agents, e.Address)
			}
			seen.acceptsLoss = seen.acceptsLoss && responses[i].GetAcceptLostCommits()
		}
	}

	s.noteDisagreement()
	if d != nil && s.sightings[d.Instance] != nil {
		w.witnesses = s.sightings[d.Instance].agents
		_ = w.recordDisagreement(ctx, d, disagreementAfter(d.Disagreement, s.sightings[d.Instance])) // the next survey repeats it
	}

	// During a disagreement, absent agents still count as voters. Otherwise the one with a wrong address would win when
	// the others restart.
	if d := w.State.Database(w.name); d != nil && d.Disagreement != nil {
		s.voters = max(s.voters, int(d.Disagreement.Agents))
	}
	return s
}

func (s survey) hasMajority(seen *sighting) bool { return 2*len(seen.agents) > s.voters }

// except returns the sightings of all instances but the given one, sorted by name.
func (s survey) except(instance string) (others []*sighting) {
	for _, name := range slices.Sorted(maps.Keys(s.sightings)) {
		if name != instance {
			others = append(others, s.sightings[name])
		}
	}
	return others
}

func (s survey) String() string {
	var parts []string
	for _, seen := range s.except("") {
		parts = append(parts, fmt.Sprintf("%q at %.80q, reached by %s", seen.GetName(), seen.GetAddress(), strings.Join(seen.agents, ", ")))
	}
	return fsm.Truncate(strings.Join(parts, "; "), maxListBytes)
}
