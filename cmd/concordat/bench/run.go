package bench

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/kvop"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
)

const (
	// callersPerClient is the number of callers that share a client, and thus a connection to each node.
	callersPerClient = 256
	interruptGrace   = 5 * time.Second  // for requests in flight at an interruption
	resolveGrace     = 20 * time.Second // for resolving unknown outcomes after the last request
	removeTimeout    = 30 * time.Second
	checkTimeout     = 5 * time.Minute
	// refusedPause is the shortest pause of a closed loop's caller after a refusal.
	refusedPause = 20 * time.Millisecond
	// maxUnresolvedIDs limits the ids listed in a report.
	maxUnresolvedIDs = 20
)

// run holds the state of one call to Run.
type run struct {
	cfg      Config
	clients  []*client.Client
	workload *workload
	load     Load
	stats    *stats

	inFlight atomic.Int64
	missing  atomic.Int64 // reads that did not find their key
	// commits and unresolved are counted for each participant over the whole run.
	commits, unresolved []atomic.Int64

	// The load starts at start. The measured interval is from start+Warmup to start+end.
	start time.Time
	end   atomic.Int64 // nanoseconds; an interruption lowers it
	// Contexts for the whole run, for requests, and for resolving unknown outcomes.
	runCtx, callCtx, resolveCtx context.Context

	mu      sync.Mutex // guards unknown
	unknown UnknownOutcomes
}

// Run creates the keys, generates the load, checks the counters against the commits and removes the keys. If
// ctx is done during the load, it returns a partial report. It returns an error only if the load never started:
// a *fsm.FieldError for an invalid cfg, or a *rpc.Error if a request failed.
func Run(ctx context.Context, cfg Config) (*Report, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	r := newRun(cfg)
	defer r.close()
	if err := r.prepare(ctx); err != nil {
		return nil, err
	}
	return r.measure(ctx), nil
}

func newRun(cfg Config) *run {
	if cfg.Stage == nil {
		cfg.Stage = func(string) {}
	}
	return &run{cfg: cfg, stats: newStats()}
}

func (r *run) close() {
	for _, c := range r.clients {
		_ = c.Close()
	}
}

// prepare connects, finds the participants and loads the keys.
func (r *run) prepare(ctx context.Context) error {
	for i := range (r.cfg.Concurrency + callersPerClient - 1) / callersPerClient {
		k := i % max(len(r.cfg.Nodes), 1) // spread the clients over the nodes
		c, err := client.New(slices.Concat(r.cfg.Nodes[k:], r.cfg.Nodes[:k]), r.cfg.Dial...)
		if err != nil {
			return err
		}
		r.clients = append(r.clients, c)
	}
	names, err := r.participants(ctx)
	if err != nil {
		return err
	}
	r.cfg.Participants = names
	r.commits, r.unresolved = make([]atomic.Int64, len(names)), make([]atomic.Int64, len(names))
	r.workload = newWorkload(r.cfg)
	r.load = Load{
		Concurrency: r.cfg.Concurrency, Rate: r.cfg.Rate, Arrivals: r.cfg.Arrivals, Seed: r.cfg.Seed, Backlog: r.cfg.Backlog,
		Do: r.do, Overflow: func(op Operation) { r.record(op, result{outcome: overflowed}) },
	}
	r.cfg.Stage(fmt.Sprintf("loading %d keys under %s in each of %d participants", r.cfg.Keys, r.workload.prefix, len(names)))
	if err := r.workload.applyToAll(ctx, r.clients[0], kvop.Op{Kind: kvop.Put, Value: kvop.Number(0)}); err != nil {
		return errors.Join(fmt.Errorf("load the keys: %w", err), r.removeKeys(ctx))
	}
	return nil
}

// participants returns the names of the participants to use.
func (r *run) participants(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, r.cfg.Deadline)
	defer cancel()
	all, err := r.clients[0].ListParticipants(ctx)
	if err != nil {
		return nil, err
	}
	var usable []string
	for _, p := range all {
		if p.GetKind() == "kv" && p.GetState() == "active" {
			usable = append(usable, p.GetName())
		}
	}
	for _, name := range r.cfg.Participants {
		switch i := slices.IndexFunc(all, func(p *pb.ParticipantInfo) bool { return p.GetName() == name }); {
		case i < 0:
			return nil, fmt.Errorf("participants: %s is not registered (see 'concordat participants list')", name)
		case !slices.Contains(usable, name):
			return nil, fmt.Errorf("participants: %s has kind %s and is %s; bench needs active participants of kind kv", name, all[i].GetKind(), all[i].GetState())
		}
	}
	if len(usable) < r.cfg.Branches {
		return nil, fmt.Errorf("branches: at most the number of active kv participants, and there are %d; got %d", len(usable), r.cfg.Branches)
	}
	if len(r.cfg.Participants) > 0 {
		return slices.Clone(r.cfg.Participants), nil
	}
	slices.Sort(usable)
	return usable, nil
}

// measure runs the load and returns the report.
func (r *run) measure(ctx context.Context) *Report {
	r.generate(ctx)
	report := &Report{
		Format: Format, StartedAt: r.start.UTC(), Client: fmt.Sprintf("%s/%s, %d CPUs", runtime.GOOS, runtime.GOARCH, runtime.NumCPU()),
		Seed: r.cfg.Seed, Settings: settingsOf(r.cfg), KeyPrefix: r.workload.prefix, Interrupted: ctx.Err() != nil,
		MeasuredSeconds: max(0, (time.Duration(r.end.Load()) - r.cfg.Warmup).Seconds()), UnknownOutcomes: r.unknown,
	}
	r.stats.fill(report, r.load.deepest)
	r.cfg.Stage("comparing the counters with the commits")
	report.Check = r.check(ctx)
	report.KeysLeft = true
	switch {
	case r.cfg.Keep:
	case !report.Check.OK || report.UnknownOutcomes.Unresolved > 0:
		report.Notes = append(report.Notes, "the keys under "+r.workload.prefix+" were kept for inspection")
	default:
		r.cfg.Stage("removing the keys")
		err := r.removeKeys(ctx)
		if report.KeysLeft = err != nil; report.KeysLeft {
			report.Notes = append(report.Notes, err.Error())
		}
	}
	return report
}

// generate runs the load for its duration or until ctx is done, then waits for the requests in flight.
func (r *run) generate(ctx context.Context) {
	r.runCtx = ctx
	background := context.WithoutCancel(ctx)
	duration := r.cfg.Warmup + r.cfg.Duration
	r.start = time.Now()
	r.load.start = r.start
	loop, stop := context.WithDeadline(ctx, r.start.Add(duration))
	defer stop()
	var cancelCalls, cancelResolving context.CancelFunc
	r.callCtx, cancelCalls = context.WithCancel(background)
	defer cancelCalls()
	r.resolveCtx, cancelResolving = context.WithTimeout(background, duration+2*r.cfg.Deadline+resolveGrace)
	defer cancelResolving()
	r.end.Store(int64(duration))
	interrupt := sync.OnceFunc(func() {
		r.end.Store(min(r.end.Load(), int64(time.Since(r.start))))
		time.AfterFunc(interruptGrace, cancelCalls)
		time.AfterFunc(interruptGrace+resolveGrace, cancelResolving)
	})
	stopWatching := context.AfterFunc(ctx, interrupt)
	defer func() {
		if !stopWatching() { // the report needs r.end, and the goroutine of AfterFunc may not have run yet
			interrupt()
		}
	}()
	running, ended := context.WithCancel(background)
	go func() {
		defer ended()
		r.load.Run(loop)
	}()
	for last := r.start; retry.Sleep(running, time.Second) == nil; last = time.Now() {
		r.cfg.Stage(r.progress(time.Since(last)))
	}
}

// progress returns a line about the operations that completed since the previous line.
func (r *run) progress(sinceLast time.Duration) string {
	elapsed, phase := time.Since(r.start), ""
	switch {
	case int64(elapsed) > r.end.Load():
		phase = " (ending)"
	case elapsed < r.cfg.Warmup:
		phase = " (warm-up)"
	}
	return fmt.Sprintf("%s of %s%s: %s", elapsed.Round(time.Second), (r.cfg.Warmup + r.cfg.Duration).Round(time.Second), phase,
		r.stats.progress(sinceLast, r.inFlight.Load(), r.load.waiting.Load()))
}

// record adds the result of an operation that ends now.
func (r *run) record(op Operation, res result) {
	now := time.Now()
	res.latency, res.due, res.ended = now.Sub(op.Due), r.measured(op.Due), r.measured(now)
	r.stats.add(res)
}

// measured reports whether at lies in the measured interval.
func (r *run) measured(at time.Time) bool {
	since := at.Sub(r.start)
	return since >= r.cfg.Warmup && int64(since) < r.end.Load()
}

// do runs an operation and returns how long its caller should pause. An open loop drops its backlog after an
// interruption, or Config.Deadline after the end of the load.
func (r *run) do(op Operation) (pause time.Duration) {
	if r.cfg.Open() && (r.runCtx.Err() != nil || time.Since(r.start) > r.cfg.Warmup+r.cfg.Duration+r.cfg.Deadline) {
		r.record(op, result{outcome: unsent})
		return 0
	}
	r.inFlight.Add(1)
	defer r.inFlight.Add(-1)
	ctx, cancel := context.WithTimeout(r.callCtx, r.cfg.Deadline)
	defer cancel()
	c, cl := r.workload.choose(op.Number), r.clients[op.Caller%len(r.clients)]
	call, failure := r.submit, refused
	if c.read {
		call, failure = r.read, readFailed
	}
	res, err := call(ctx, cl, c)
	if err == nil {
		r.record(op, res)
		return 0
	}
	e := rpc.FromError(err)
	if u, ok := errors.AsType[*rpc.UnknownOutcome](err); ok {
		r.record(op, result{outcome: unknown})
		r.resolve(cl, u, c)
	} else {
		r.record(op, result{outcome: failure, reason: refusalName(e.Reason)})
	}
	return max(e.RetryAfter, refusedPause)
}

func (r *run) read(ctx context.Context, cl *client.Client, c choice) (result, error) {
	items, err := cl.ReadKV(ctx, r.cfg.Participants[c.participants[0]], r.workload.readKey(c.keys[0]))
	if err == nil && (len(items) != 1 || !items[0].GetExists()) {
		r.missing.Add(1)
		return result{outcome: readFailed, reason: "KEY_MISSING"}, nil
	}
	return result{outcome: wasRead}, err
}

func (r *run) submit(ctx context.Context, cl *client.Client, c choice) (result, error) {
	req := &pb.SubmitRequest{Wait: r.cfg.Wait, Timeout: durationpb.New(r.cfg.Timeout)}
	for i, p := range c.participants {
		req.Branches = append(req.Branches, &pb.Branch{Participant: r.cfg.Participants[p], Payload: r.workload.payload(c.keys[i])})
	}
	resp, err := cl.Submit(ctx, req, client.ReturnOverloaded)
	if err != nil {
		return result{}, err
	}
	if resp.GetOutcome() != pb.Outcome_COMMIT {
		return result{outcome: aborted, reason: abortName(resp.GetReason().GetCode())}, nil
	}
	add(r.commits, c)
	return result{outcome: committed}, nil
}

// add counts an operation at each of its participants.
func add(counters []atomic.Int64, c choice) {
	for _, p := range c.participants {
		counters[p].Add(1)
	}
}

// resolve blocks until it finds the outcome of a transaction whose Submit returned none. It calls Abort, which
// returns the existing decision if there is one (P10).
func (r *run) resolve(cl *client.Client, u *rpc.UnknownOutcome, c choice) {
	resp, err := &pb.TransactionResponse{}, error(nil)
	for r.resolveCtx.Err() == nil {
		ctx, cancel := context.WithTimeout(r.resolveCtx, 5*time.Second)
		resp, err = cl.Abort(ctx, &pb.AbortRequest{Id: u.ID, Since: &u.Since, Message: "aborted by concordat bench to resolve an unknown outcome"})
		cancel()
		if err == nil && resp.GetOutcome() != pb.Outcome_OUTCOME_UNSPECIFIED || err != nil && !rpc.FromError(err).Retryable() {
			break
		}
		retry.Sleep(r.resolveCtx, 200*time.Millisecond)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.unknown.Total++
	switch {
	case err == nil && resp.GetOutcome() == pb.Outcome_COMMIT:
		r.unknown.Committed++
		add(r.commits, c)
	case err == nil && resp.GetOutcome() == pb.Outcome_ABORT:
		r.unknown.Aborted++
	default:
		r.unknown.Unresolved++
		add(r.unresolved, c)
		why := "the cluster has not decided"
		if err != nil {
			why = rpc.FromError(err).Error()
		}
		if len(r.unknown.UnresolvedIDs) < maxUnresolvedIDs {
			r.unknown.UnresolvedIDs = append(r.unknown.UnresolvedIDs, Unresolved{ID: u.ID, Since: u.Since, Why: why})
		}
	}
}

// check compares the counters in the data with the commits.
func (r *run) check(ctx context.Context) Check {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), checkTimeout)
	defer cancel()
	c := Check{OK: r.missing.Load() == 0, MissingReads: r.missing.Load(), Participants: []CheckCount{}}
	for i, name := range r.cfg.Participants {
		found, err := r.workload.sum(ctx, r.clients[0], name)
		if err != nil {
			return Check{Participants: []CheckCount{}, MissingReads: c.MissingReads, Error: fmt.Sprintf("%s: %v", name, err)}
		}
		commits, unresolved := r.commits[i].Load(), r.unresolved[i].Load()
		c.Participants = append(c.Participants, CheckCount{name, commits, unresolved, found})
		c.OK = c.OK && found >= commits && found <= commits+unresolved
	}
	return c
}

// removeKeys removes the keys, even if ctx is done.
func (r *run) removeKeys(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), removeTimeout)
	defer cancel()
	if err := r.workload.applyToAll(ctx, r.clients[0], kvop.Op{Kind: kvop.Delete}); err != nil {
		return fmt.Errorf("keys under %s were left behind: %v", r.workload.prefix, err)
	}
	return nil
}
