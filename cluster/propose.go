package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

const (
	// maxCommandBytes is Raft's suggested maximum entry size, less the entry's overhead. A command larger than
	// maxBatchBytes gets its own entry.
	maxCommandBytes = raft.SuggestedMaxDataSize - 1<<10
	// maxBatchCommands and maxBatchBytes bound one log entry.
	maxBatchCommands = 4096
	maxBatchBytes    = 320 << 10 // the largest transaction and its frame
	// maxQueueBytes bounds the commands that wait for an entry.
	maxQueueBytes = 64 << 20
)

// Errors of Propose and ProposeThen, in addition to Raft's.
var (
	// ErrNotLeading: this node has no current leadership (see RunLeadership).
	ErrNotLeading = errors.New("this node does not lead")
	// ErrQueueFull: the queued commands would exceed 64 MiB; retry later.
	ErrQueueFull = errors.New("the proposal queue is full")
	// ErrTooLarge: the command exceeds 511 KiB.
	ErrTooLarge = errors.New("the command exceeds the size limit of a log entry")
	// ErrUnencodable: a string in the command is not valid UTF-8; do not retry.
	ErrUnencodable = errors.New("the command cannot be encoded")
	// ErrClosed: the replica is closed or closing.
	ErrClosed = errors.New("the replica is closed")
	// ErrAbandoned: the replica closed or failed after passing the command to Raft.
	ErrAbandoned = errors.New("the replica stopped while the command was in flight")
)

// rejections lists the errors which guarantee that a command was not written to any log.
var rejections = []error{
	// Rejected by Raft's main loop before it wrote anything.
	raft.ErrNotLeader, raft.ErrEnqueueTimeout, raft.ErrLeadershipTransferInProgress,
	// Rejected here, before Raft saw it.
	ErrNotLeading, ErrQueueFull, ErrTooLarge, ErrUnencodable, ErrClosed,
}

// NotApplied reports whether a proposal's error shows that the command is in no log, and that this call will never
// add it (P10). After any other error, the command may have been applied, or may be later.
func NotApplied(err error) bool {
	return slices.ContainsFunc(rejections, func(rejection error) bool { return errors.Is(err, rejection) })
}

// proposal is an encoded command and its callback.
type proposal struct {
	command []byte
	build   func() *fsmpb.Command   // if set, it supplies the command; see proposeFromState
	done    func(fsm.Result, error) // called once; must not block
}

// proposer packs commands into log entries. It writes one entry at a time. Commands that
// arrive meanwhile share the next entry, so batches grow with the load, and a single caller
// does not wait for others. P2 explains why there is no pipelining.
type proposer struct {
	// submit passes an entry to Raft and waits for its results.
	submit func(entry []byte) ([]fsm.Result, error)
	wall   func() time.Time
	// Limits of an entry and of the queue; only tests change them.
	batchCommands, batchBytes, queueBytes int

	wake chan struct{} // capacity 1; signals that the queue changed or the proposer closed
	// completed has the callbacks of finished entries. They take significant time, so they run during the next write.
	completed chan func()
	task      sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	term   uint64     // term of the current leadership, or 0
	closed bool
	queue  []proposal
	bytes  int           // total size of queue
	due    time.Time     // deadline for proposing the queued commands
	idle   chan struct{} // closed when the newest entry's callbacks have run; replaced for each entry
}

func newProposer(wall func() time.Time, submit func([]byte) ([]fsm.Result, error)) *proposer {
	p := &proposer{
		submit: submit, wall: wall, batchCommands: maxBatchCommands, batchBytes: maxBatchBytes, queueBytes: maxQueueBytes,
		wake: make(chan struct{}, 1), completed: make(chan func(), 1), idle: make(chan struct{}),
	}
	close(p.idle)
	p.task.Go(p.run)
	p.task.Go(func() {
		for callbacks := range p.completed {
			callbacks()
		}
	})
	return p
}

// propose queues a command and waits for its result.
func (p *proposer) propose(ctx context.Context, command *fsmpb.Command) (fsm.Result, error) {
	return awaitResult(ctx, func(done func(fsm.Result, error)) { p.enqueue(command, 0, done) })
}

// proposeFromState is like propose for a command that depends on the exact state to which it is applied. It calls build
// once all earlier commands have been applied. build must bound the command's size, and its strings must be valid UTF-8.
func (p *proposer) proposeFromState(ctx context.Context, build func() *fsmpb.Command) (fsm.Result, error) {
	return awaitResult(ctx, func(done func(fsm.Result, error)) {
		if err := p.add(proposal{build: build, done: done}, 0); err != nil {
			done(fsm.Result{}, err)
		}
	})
}

// awaitResult calls start, and waits until the proposal that it queues is done.
func awaitResult(ctx context.Context, start func(done func(fsm.Result, error))) (fsm.Result, error) {
	type response struct {
		result fsm.Result
		err    error
	}
	responses := make(chan response, 1)
	start(func(r fsm.Result, err error) { responses <- response{r, err} })
	select {
	case a := <-responses:
		return a.result, a.err
	case <-ctx.Done():
		return fsm.Result{}, fmt.Errorf("the command is in flight: %w", ctx.Err())
	}
}

// enqueue adds a command to the next entry, which becomes due after at most wait.
func (p *proposer) enqueue(command *fsmpb.Command, wait time.Duration, done func(fsm.Result, error)) {
	b, err := proto.Marshal(command) // encoded early, so that an invalid command does not fail its batch
	if err != nil {
		done(fsm.Result{}, fmt.Errorf("%w: encode command: %w", ErrUnencodable, err))
	} else if err := p.add(proposal{command: b, done: done}, wait); err != nil {
		done(fsm.Result{}, err)
	}
}

func (p *proposer) add(q proposal, wait time.Duration) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.closed:
		return ErrClosed
	case p.term == 0:
		return ErrNotLeading
	case len(q.command) > maxCommandBytes:
		return fmt.Errorf("%w: %d bytes, at most %d", ErrTooLarge, len(q.command), maxCommandBytes)
	case p.bytes+len(q.command) > p.queueBytes:
		return ErrQueueFull
	}
	p.queue = append(p.queue, q)
	p.bytes += len(q.command)
	due := time.Now().Add(wait)
	earlier := len(p.queue) == 1 || due.Before(p.due)
	if earlier {
		p.due = due
	}
	if earlier || len(p.queue) == p.batchCommands {
		trySend(p.wake, struct{}{})
	}
	return nil
}

// enable makes the proposer accept commands for a leadership that has passed its barrier.
func (p *proposer) enable(term uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.term = term
}

// disable rejects queued and future commands. It does not wait for the entry in flight; see whenIdle.
func (p *proposer) disable() { p.rejectQueued(ErrNotLeading, false) }

func (p *proposer) close() {
	p.rejectQueued(ErrClosed, true)
	trySend(p.wake, struct{}{})
}

func (p *proposer) rejectQueued(err error, closing bool) {
	p.mu.Lock()
	rejected := p.queue
	p.queue = nil
	p.bytes = 0
	p.term = 0
	p.closed = p.closed || closing
	p.mu.Unlock()
	for _, q := range rejected {
		q.done(fsm.Result{}, err)
	}
}

// whenIdle returns a channel that is closed once the entry in flight, if any, has completed.
func (p *proposer) whenIdle() <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.idle
}

// run proposes entries until the proposer is closed.
func (p *proposer) run() {
	defer close(p.completed)
	timer := time.NewTimer(time.Hour)
	for {
		term, batch, wait, closed := p.next()
		switch {
		case closed:
			return
		case len(batch) > 0:
			p.submitEntry(term, batch)
			continue
		}
		timer.Reset(wait)
		select {
		case <-p.wake:
		case <-timer.C:
		}
	}
}

// next dequeues the commands of the next entry, or returns how long to wait until one is due.
func (p *proposer) next() (term uint64, batch []proposal, wait time.Duration, closed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.queue) == 0 {
		return 0, nil, time.Hour, p.closed
	}
	if wait = time.Until(p.due); wait > 0 && len(p.queue) < p.batchCommands {
		return 0, nil, wait, false
	}
	n := 0
	bytes := 0
	for n < min(len(p.queue), p.batchCommands) && (n == 0 || bytes+len(p.queue[n].command) <= p.batchBytes) {
		if n > 0 && p.queue[n].build != nil {
			break // it must be the first command of an entry
		}
		bytes += len(p.queue[n].command)
		n++
	}
	batch = p.queue[:n:n]
	p.queue = p.queue[n:]
	if len(p.queue) == 0 {
		p.queue = nil
	}
	p.bytes -= bytes
	p.due = time.Now() // the remaining commands are due immediately
	p.idle = make(chan struct{})
	return p.term, batch, 0, false
}

// submitEntry proposes one entry and waits for its results.
func (p *proposer) submitEntry(term uint64, batch []proposal) {
	commands := make([][]byte, len(batch))
	for i, q := range batch {
		commands[i] = q.command
		if q.build != nil {
			var err error
			if commands[i], err = proto.Marshal(q.build()); err != nil {
				panic(err) // the state is broken, and could not be written to a snapshot either
			}
		}
	}
	entry := fsm.EncodeEntry(term, p.wall().UnixMilli(), commands)
	results, err := p.submit(entry)
	if err == nil && len(results) != len(batch) {
		err = fmt.Errorf("%w: %d results for %d commands", ErrAbandoned, len(results), len(batch))
	}
	if err != nil {
		results = make([]fsm.Result, len(batch))
	}
	idle := p.idle // only this goroutine writes it
	p.completed <- func() {
		for i, q := range batch {
			q.done(results[i], err)
		}
		close(idle)
	}
}

// queued returns the number of commands waiting for an entry.
func (p *proposer) queued() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.queue)
}
