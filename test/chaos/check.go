//go:build linux && soak

package chaos

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/history"
)

const (
	minCommitted = 0.7 // fraction of transactions that must commit for a meaningful run
	// quiescenceLimit is the time after the load has stopped by which nothing may be locked or in doubt.
	quiescenceLimit = 5 * time.Second
	searchTimeout   = 20 * time.Second // per linearizability search
	releaseTimeout  = 15 * time.Second // of descriptors and goroutines
	readKeys        = 50               // per request
	// Growth that does not count as a leak. A process opens its connections and streams when it first needs
	// them, and keeps them. A real leak grows with every fault.
	descriptorSlack = 22
	goroutineSlack  = 60
)

var crashText = regexp.MustCompile(`(?s)(\npanic: |\nfatal error: |WARNING: DATA RACE|\nSIGSEGV).{0,1000}`)

// check stops the load and runs all checks.
func (c *testbed) check() {
	c.stopClients()
	if err := c.poll(quiescenceLimit, c.pendingWork); err != nil {
		c.problem("work was pending %s after the load had stopped: %v", quiescenceLimit, err)
	}
	record := c.completeRecord()
	c.Settled(cluster.Patience) // compares the states of the nodes
	c.checkLeaks()
	c.checkHistories(record)
	if wrong := c.wrongDecisions(record); len(wrong) > 0 {
		c.problem("%d decisions differ from the responses: %q", len(wrong), wrong[:min(len(wrong), 10)])
	}
	c.checkMoney(record)
	c.checkOutcomes(record)
	for _, child := range children {
		if text := crashText.FindString(c.logOf(child)); text != "" {
			c.problem("%s crashed: %s", child, text)
		}
	}
}

// pendingWork returns an error that lists the unfinished transactions, locks and prepared branches, if any.
func (c *testbed) pendingWork(ctx context.Context) error {
	if c.AskForLeader(ctx, c.Client) == nil {
		return errors.New("no leader")
	}
	var left []error
	for _, n := range c.Nodes {
		st, err := c.Client.Status(ctx, n.RPC)
		if err != nil || st.GetPreparing()+st.GetDeciding()+st.GetNeedsOperator() > 0 {
			left = append(left, fmt.Errorf("%s has %d transactions undecided, %d decided and not finished, %d that need an operator: %v",
				n.ID, st.GetPreparing(), st.GetDeciding(), st.GetNeedsOperator(), err))
		}
	}
	for _, p := range participants {
		scan, errScan := c.Client.ScanKV(ctx, p, &pb.ScanRequest{Limit: 1})
		prepared, errMetric := c.metric(ctx, p, "concordat_participant_prepared{")
		if err := errors.Join(errScan, errMetric); err != nil || scan.GetLocks() > 0 || prepared > 0 {
			left = append(left, fmt.Errorf("%s holds %d locks and %.0f prepared branches: %v", p, scan.GetLocks(), prepared, err))
		}
	}
	return errors.Join(left...)
}

// completeRecord resolves all unknown outcomes, reads all lists and returns the record of the run.
func (c *testbed) completeRecord() *load.Record {
	record := c.replay("*")
	ctx := cluster.Within(c.T, cluster.Patience)
	for _, t := range record.Unknown() {
		c.runner.Resolve(ctx, t.Call)
	}
	lists := map[string][]string{} // keys by participant
	for _, t := range record.Txns {
		for _, op := range t.Ops {
			if t.Kind == load.Lists || t.Kind == load.ReadLists {
				lists[op.Participant] = append(lists[op.Participant], op.Key)
			}
		}
	}
	for p, keys := range lists {
		slices.Sort(keys)
		for batch := range slices.Chunk(slices.Compact(keys), readKeys) {
			if a := c.runner.Read(ctx, load.ReadLists, p, batch...); a.Outcome != load.Commit {
				c.T.Fatalf("read the lists of %s: %s", p, a.Reason)
			}
		}
	}
	return c.replay("*")
}

// resources counts the resources that a process could leak.
type resources struct {
	Descriptors, Goroutines int
}

func (c *testbed) measureResources() map[string]resources {
	found := map[string]resources{}
	for _, child := range children {
		c.await(child+" serves metrics", cluster.Patience, func(ctx context.Context) error {
			goroutines, errMetric := c.metric(ctx, child, "go_goroutines ")
			files, errFiles := os.ReadDir(fmt.Sprintf("/proc/%d/fd", c.process(child).PID()))
			found[child] = resources{len(files), int(goroutines)}
			return errors.Join(errMetric, errFiles)
		})
	}
	return found
}

// checkLeaks waits until each process's resource usage is close to its initial value. Any node may be the leader
// by now, so the baseline of each node is the highest initial usage among the nodes.
func (c *testbed) checkLeaks() {
	var leader resources
	for _, id := range nodes {
		leader = resources{max(leader.Descriptors, c.initial[id].Descriptors), max(leader.Goroutines, c.initial[id].Goroutines)}
	}
	baseline := maps.Clone(c.initial)
	for _, id := range nodes {
		baseline[id] = leader
	}
	var final map[string]resources
	err := c.poll(releaseTimeout, func(context.Context) (err error) {
		final = c.measureResources()
		for child, now := range final {
			if b := baseline[child]; now.Descriptors > b.Descriptors+descriptorSlack || now.Goroutines > b.Goroutines+goroutineSlack {
				err = errors.Join(err, fmt.Errorf("%s holds %+v, its baseline is %+v", child, now, b))
			}
		}
		return err
	})
	c.T.Logf("descriptors and goroutines: %v, initially %v", final, c.initial)
	if err != nil {
		c.problem("leaked: %v", err)
	}
}

// checkHistories checks that the clients' histories are strictly serializable.
func (c *testbed) checkHistories(record *load.Record) {
	for _, t := range record.Unknown() {
		c.problem("cannot determine the outcome of %s (%s)", t.ID, t.Kind)
	}
	lists := record.Lists()
	for _, a := range history.CheckLists(lists).Anomalies {
		c.problem("%s", a)
	}
	registers := history.CheckRegisters(record.Registers(), searchTimeout)
	states := history.CheckStates(record.StateOps(), searchTimeout)
	for _, text := range slices.Concat(record.Contradictions(), registers.Illegal, registers.TimedOut, states.Illegal, states.TimedOut) {
		c.problem("%.4000s", text)
	}
	c.T.Logf("checked %d transactions over lists, %d register operations and %d state reads", len(lists), registers.Ops, states.Ops)
}

// wrongDecisions describes the outcomes that clients received and that differ from the nodes' records.
func (c *testbed) wrongDecisions(record *load.Record) (wrong []string) {
	states := map[string]pb.State{}
	for after, more := "", true; more; more = after != "" {
		page, err := c.Client.List(cluster.Within(c.T, cluster.Patience), &pb.ListRequest{Limit: 1000, After: after})
		must(c.T, err)
		for _, t := range page.GetTransactions() {
			states[t.GetId()] = t.GetState()
		}
		after = page.GetNext()
	}
	want := map[load.Outcome]pb.State{load.Commit: pb.State_STATE_COMMITTED, load.Abort: pb.State_STATE_ABORTED} // a rejected transaction has no state
	for id, t := range record.Txns {
		if outcome := t.Definite().Outcome; !t.Kind.Plain() && outcome != load.Unknown && states[id] != want[outcome] {
			wrong = append(wrong, fmt.Sprintf("%s: the client received %s, the nodes have %s", id, outcome, states[id]))
		}
	}
	slices.Sort(wrong)
	return wrong
}

// checkMoney checks the total balance in every audit transaction and in the final data.
func (c *testbed) checkMoney(record *load.Record) {
	total := int64(len(participants)) * load.Accounts * load.InitialBalance
	if audits, wrong := record.WrongSums(total); len(wrong) > 0 {
		c.problem("%d of %d audits are wrong: %q", len(wrong), audits, wrong[:min(len(wrong), 10)])
	}
	var keys []string
	for n := range load.Accounts {
		keys = append(keys, load.Account(n))
	}
	var sum int64
	for _, p := range participants {
		sum += load.Sum(c.runner.Read(cluster.Within(c.T, cluster.Patience), load.ReadRegister, p, keys...).Reads)
	}
	if sum != total {
		c.problem("total balance is %d, want %d", sum, total)
	}
}

// checkOutcomes checks that enough transactions have committed for a meaningful run.
func (c *testbed) checkOutcomes(record *load.Record) {
	total := 0
	outcomes := map[string]int{} // by outcome and first word of the reason
	for _, t := range record.Txns {
		if a := t.Definite(); !t.Kind.Plain() {
			reason, _, _ := strings.Cut(a.Reason, " ")
			outcomes[strings.TrimSpace(string(a.Outcome)+" "+reason)]++
			total++
		}
	}
	c.T.Logf("%d faults, %d transactions: %v", len(c.faults), total, outcomes)
	if share := float64(outcomes[string(load.Commit)]) / float64(max(1, total)); share < minCommitted {
		c.problem("only %.0f %% of the transactions committed, too few for a meaningful run", 100*share)
	}
}
