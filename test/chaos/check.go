//go:build linux

package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/history"
)

const (
	minCommitted = 0.7 // fraction of transactions that must commit for a meaningful run
	// quiescenceLimit is the time after the load has stopped by which nothing may be locked or in doubt.
	quiescenceLimit = 5 * time.Second
	checkTimeout    = 15 * time.Second
	readTimeout     = 60 * time.Second // for the final reads
	searchTimeout   = 20 * time.Second // per linearizability search
	releaseTimeout  = 15 * time.Second
	readKeys        = 50 // per request
	// Growth that does not count as a leak. A follower that becomes leader gains up to 3 Raft connections and
	// one gRPC connection per peer and direction, one per participant and direction, and the clients'
	// connections. A real leak grows with every fault.
	descriptorSlack = 26
	goroutineSlack  = 80
)

// check stops the load and runs all checks.
func (r *Report) check(ctx context.Context, c *testbed, before map[string]resources) {
	for _, client := range c.clients {
		if err := client.process.Stop(stopGrace); err != nil {
			r.problem("client %s did not exit cleanly: %v", client.process.Name, err)
		}
	}
	r.checkQuiescent(ctx, c)
	record, err := c.completeRecord(ctx)
	if err != nil {
		r.problem("complete the record: %v", err)
		return
	}
	r.checkStates(ctx, c)
	r.checkLeaks(ctx, c, before)
	r.checkHistories(record)
	r.checkDecisions(ctx, c, record)
	r.checkMoney(ctx, c, record)
	r.count(record)
	for _, child := range c.children() {
		log := c.logOf(child)
		for _, crash := range []string{"\npanic: ", "\nfatal error: ", "WARNING: DATA RACE", "\nSIGSEGV"} {
			if at := strings.Index(log, crash); at >= 0 {
				r.problem("%s crashed: %s", child, log[at:min(len(log), at+1500)])
			}
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	r.Problems = append(r.Problems, c.problems...)
	r.Seconds = time.Since(r.began).Seconds()
}

// checkQuiescent waits until nothing is unfinished, in doubt or locked.
func (r *Report) checkQuiescent(ctx context.Context, c *testbed) {
	start := time.Now()
	var left error // the last pending work seen
	err := poll(ctx, checkTimeout, func(ctx context.Context) error {
		err := c.pendingWork(ctx)
		left = cmp.Or(err, left)
		return err
	})
	r.Quiescence = time.Since(start).Seconds()
	if err != nil || r.Quiescence > quiescenceLimit.Seconds() {
		r.problem("work was pending for %.1f s after the load had stopped (last fault: %s), want at most %s: %v", r.Quiescence, r.last(), quiescenceLimit, left)
		return
	}
	r.Checks["quiescence"]++
}

// pendingWork returns an error that lists the unfinished transactions, locks and prepared branches, if any.
func (c *testbed) pendingWork(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if c.Leader(ctx) == nil {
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
		scan, err1 := c.Client.ScanKV(ctx, p, &pb.ScanRequest{Limit: 1})
		prepared, err2 := c.metric(ctx, p, "concordat_participant_prepared", "")
		if err := errors.Join(err1, err2); err != nil || scan.GetLocks() > 0 || prepared > 0 {
			left = append(left, fmt.Errorf("%s holds %d locks and %.0f prepared branches: %v", p, scan.GetLocks(), prepared, err))
		}
	}
	return errors.Join(left...)
}

// completeRecord resolves all unknown outcomes, reads all lists and returns the record of the run.
func (c *testbed) completeRecord(ctx context.Context) (*load.Record, error) {
	record, err := c.replay()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	for _, t := range record.Unknown() {
		c.runner.Resolve(ctx, t.Call)
	}
	lists := map[string]map[string]bool{} // by participant
	for _, p := range participants {
		lists[p] = map[string]bool{}
	}
	for _, t := range record.Txns {
		for _, op := range t.Ops {
			if t.Kind == load.Lists || t.Kind == load.ReadLists {
				lists[op.Participant][op.Key] = true
			}
		}
	}
	for p, keys := range lists {
		for batch := range slices.Chunk(slices.Sorted(maps.Keys(keys)), readKeys) {
			if a := c.runner.Read(ctx, load.ReadLists, p, batch...); a.Outcome != load.Commit {
				return nil, fmt.Errorf("reading the lists of %s: %s", p, a.Reason)
			}
		}
	}
	return c.replay()
}

// checkStates compares the nodes' states at one index.
func (r *Report) checkStates(ctx context.Context, c *testbed) {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	hashes, err := c.StateHashes(ctx)
	different := map[string]bool{}
	for _, h := range hashes {
		different[h.GetHash()] = true
	}
	if err != nil || len(hashes) != nodes || len(different) != 1 {
		r.problem("the nodes' states differ: %v, %v", hashes, err)
	}
	r.Checks["state hashes"] += len(hashes)
}

// resources counts the resources that a process could leak.
type resources struct {
	Descriptors, Goroutines int
}

func (c *testbed) measureResources(ctx context.Context) (map[string]resources, error) {
	found := map[string]resources{}
	for _, child := range c.children() {
		goroutines, err1 := c.metric(ctx, child, "go_goroutines", "")
		files, err2 := os.ReadDir(fmt.Sprintf("/proc/%d/fd", c.process(child).PID()))
		if err := errors.Join(err1, err2); err != nil {
			return nil, err
		}
		found[child] = resources{len(files), int(goroutines)}
	}
	return found, nil
}

// checkLeaks waits until each process's resource usage is close to its initial value.
func (r *Report) checkLeaks(ctx context.Context, c *testbed, before map[string]resources) {
	err := poll(ctx, releaseTimeout, func(ctx context.Context) (err error) {
		if r.Resources, err = c.measureResources(ctx); err != nil {
			return err
		}
		for child, now := range r.Resources {
			if b := before[child]; now.Descriptors > b.Descriptors+descriptorSlack || now.Goroutines > b.Goroutines+goroutineSlack {
				err = errors.Join(err, fmt.Errorf("%s holds %+v, initially %+v", child, now, b))
			}
		}
		return err
	})
	if err != nil {
		r.problem("leaked: %v", err)
	}
	r.Checks["processes without a leak"] += len(r.Resources)
}

// checkHistories checks that the clients' histories are strictly serializable.
func (r *Report) checkHistories(record *load.Record) {
	for _, contradiction := range record.Contradictions() {
		r.problem("%s", contradiction)
	}
	for _, t := range record.Unknown() {
		r.problem("cannot determine the outcome of %s (%s)", t.ID, t.Kind)
	}
	lists := record.Lists()
	found := history.CheckLists(lists)
	r.Anomalies = found.Found
	for _, a := range found.Anomalies {
		r.problem("%s", a)
	}
	r.Checks["transactions over lists"] += len(lists)
	for what, s := range map[string]*history.SearchResult{
		"register operations": history.CheckRegisters(record.Registers(), searchTimeout),
		"state reads":         history.CheckStates(record.StateOps(), searchTimeout),
	} {
		for _, problem := range slices.Concat(s.Illegal, s.TimedOut) {
			r.problem("%s", problem)
		}
		r.Checks[what] += s.Ops
	}
}

// checkDecisions compares the outcomes that clients received with the nodes' records.
func (r *Report) checkDecisions(ctx context.Context, c *testbed, record *load.Record) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	states := map[string]pb.State{}
	for after, more := "", true; more; {
		page, err := c.Client.List(ctx, &pb.ListRequest{Limit: 1000, After: after})
		if err != nil {
			r.problem("list transactions: %v", err)
			return
		}
		for _, t := range page.GetTransactions() {
			states[t.GetId()] = t.GetState()
		}
		after = page.GetNext()
		more = after != ""
	}
	var wrong []string
	for id, t := range record.Txns {
		if t.Kind.Plain() {
			continue
		}
		want := map[load.Outcome]pb.State{load.Commit: pb.State_STATE_COMMITTED, load.Abort: pb.State_STATE_ABORTED}[t.Outcome()]
		if states[id] != want && t.Outcome() != load.Unknown { // a rejected transaction has no state
			wrong = append(wrong, fmt.Sprintf("%s: the client received %s, the nodes have %s", id, t.Outcome(), states[id]))
		}
		r.Checks["decisions"]++
	}
	if r.lostDecisions = len(wrong); len(wrong) > 0 {
		slices.Sort(wrong)
		r.problem("%d decisions differ from the responses: %s", len(wrong), strings.Join(wrong[:min(len(wrong), 10)], "; "))
	}
}

// checkMoney checks the total balance in every audit transaction and in the final data.
func (r *Report) checkMoney(ctx context.Context, c *testbed, record *load.Record) {
	total := int64(len(participants)) * load.Accounts * load.InitialBalance
	audits, wrong := record.WrongSums(total)
	if len(wrong) > 0 {
		r.problem("%d of %d audits are wrong: %s", len(wrong), audits, strings.Join(wrong[:min(len(wrong), 10)], "; "))
	}
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	var keys []string
	for n := range load.Accounts {
		keys = append(keys, load.Account(n))
	}
	sum := int64(0)
	for _, p := range participants {
		for _, balance := range c.runner.Read(ctx, load.ReadRegister, p, keys...).Reads {
			for _, n := range balance {
				sum += n
			}
		}
	}
	if sum != total {
		r.problem("total balance is %d, want %d", sum, total)
	}
	r.Checks["total balances"] += audits + 1
}

// count tallies outcomes and effective faults, and reports a problem if there are too few of either.
func (r *Report) count(record *load.Record) {
	for _, t := range record.Txns {
		if t.Kind.Plain() {
			continue
		}
		for _, f := range r.Faults {
			if t.Open(f.at) {
				f.Open++
			}
		}
		r.Transactions++
		reason, _, _ := strings.Cut(t.Reason(), " ")
		switch t.Outcome() {
		case load.Commit:
			r.Committed++
		case load.Abort:
			r.Aborted++
			r.AbortReasons[reason]++
		case load.Rejected:
			r.Rejected++
			r.RejectReasons[reason]++
		case load.Unknown:
			r.Unknown++
		}
	}
	for _, f := range r.Faults {
		tally := r.Kinds[f.Kind]
		tally.Injected++
		if f.Effect != "" && f.Open > 0 {
			tally.Effective++
		}
		r.Kinds[f.Kind] = tally
	}
	for kind, t := range r.Kinds {
		if t.Effective == 0 {
			r.problem("%s: no effect was seen, or no transaction was open, in %d tries", kind, t.Injected)
		}
	}
	if share := float64(r.Committed) / float64(max(1, r.Transactions)); share < minCommitted {
		r.problem("only %.0f %% of the transactions committed, too few for a meaningful run", 100*share)
	}
}
