package cluster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// gatedProposer applies each entry to a real machine when the test sends on gate.
type gatedProposer struct {
	*proposer
	t       *testing.T
	gate    chan error // received once per entry; a non-nil error is returned as Raft's
	machine *fsm.Machine
	term    uint64 // term in which entries are logged
	entries []int  // commands in each entry
}

// withProposer runs a test in virtual time with a proposer for term 7.
func withProposer(t *testing.T, test func(t *testing.T, p *gatedProposer)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		p := &gatedProposer{t: t, gate: make(chan error), machine: fsm.New(), term: 7}
		p.proposer = newProposer(time.Now, func(entry []byte) ([]fsm.Result, error) {
			if err := <-p.gate; err != nil {
				return nil, err
			}
			results, err := p.machine.Apply(p.machine.Index()+1, p.term, entry)
			p.entries = append(p.entries, len(results))
			return results, err
		})
		p.enable(7)
		test(t, p)
		p.close()
		if p.busy() {
			p.gate <- nil
		}
		p.task.Wait()
	})
}

func (p *gatedProposer) busy() bool {
	synctest.Wait()
	select {
	case <-p.whenIdle():
		return false
	default:
		return true
	}
}

// proposeAsync proposes a command in a goroutine and returns a channel for its error.
func (p *gatedProposer) proposeAsync(ctx context.Context, id string) <-chan error {
	done := make(chan error, 1)
	go func() {
		_, err := p.propose(ctx, announcement(id))
		done <- err
	}()
	synctest.Wait()
	return done
}

const lazyDelay = 20 * time.Millisecond

// proposeLazy proposes a lazy command and returns a channel for its error.
func (p *gatedProposer) proposeLazy(id string) <-chan error {
	done := make(chan error, 1)
	p.enqueue(announcement(id), lazyDelay, func(_ fsm.Result, err error) { done <- err })
	return done
}

// want checks that the proposals succeeded, and the number of commands in each entry so far.
func (p *gatedProposer) want(entries string, results ...<-chan error) {
	p.t.Helper()
	for i, a := range results {
		if err := <-a; err != nil {
			p.t.Errorf("proposal %d: %v", i, err)
		}
	}
	synctest.Wait() // for the newest entry
	if got := fmt.Sprint(p.entries); got != entries {
		p.t.Errorf("commands per entry %s, want %s", got, entries)
	}
}

func TestBatches(t *testing.T) {
	for _, tc := range []struct {
		name   string
		change func(*gatedProposer)
		want   string
	}{
		{"commands queue during a write", func(*gatedProposer) {}, "[1 10]"},
		{"commands", func(p *gatedProposer) { p.batchCommands = 4 }, "[1 4 4 2]"},
		{"bytes", func(p *gatedProposer) { p.batchBytes = 3 * 1100 }, "[1 3 3 3 1]"},
		{"commands above the byte limit", func(p *gatedProposer) { p.batchBytes = 1024 }, "[1 1 1 1 1 1 1 1 1 1 1]"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withProposer(t, func(t *testing.T, p *gatedProposer) {
				tc.change(p)
				var results []<-chan error
				for i := range 11 {
					results = append(results, p.proposeAsync(t.Context(), fmt.Sprint(i, strings.Repeat("x", 510))))
				}
				for range strings.Fields(tc.want) {
					p.gate <- nil
				}
				p.want(tc.want, results...)
			})
		})
	}
}

// Each caller gets the result of its own command; a rejection is a result, not an error.
func TestEachCallerGetsItsOwnResult(t *testing.T) {
	withProposer(t, func(t *testing.T, p *gatedProposer) {
		first := p.proposeAsync(t.Context(), "first")
		type response struct {
			id     string
			result fsm.Result
			err    error
		}
		results := make(chan response, 20)
		for i := range 20 {
			id := fmt.Sprintf("txn-%d", i/2)
			go func() {
				r, err := p.propose(t.Context(), &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{Id: id}}})
				results <- response{id, r, err}
			}()
		}
		synctest.Wait()
		p.gate <- nil
		p.gate <- nil
		p.want("[1 20]", first)
		rejected := 0
		for range 20 {
			a := <-results
			if a.err != nil || a.result.Txn == nil || a.result.Txn.ID != a.id {
				t.Errorf("%s: %+v, %v", a.id, a.result, a.err)
			}
			if a.result.Rejection != nil {
				rejected++
			}
		}
		if rejected != 10 {
			t.Errorf("%d commands were rejected, want 10", rejected)
		}
	})
}

// An invalid or excess command is rejected without affecting the others.
func TestRefusedCommands(t *testing.T) {
	withProposer(t, func(t *testing.T, p *gatedProposer) {
		size := proto.Size(announcement("0"))
		p.queueBytes = 2 * size
		results := []<-chan error{p.proposeAsync(t.Context(), "f"), p.proposeAsync(t.Context(), "0"), p.proposeAsync(t.Context(), "1")}
		for _, refused := range []struct {
			response <-chan error
			want     error
		}{
			{p.proposeAsync(t.Context(), "3"), ErrQueueFull},
			{p.proposeLazy("4"), ErrQueueFull},
			{p.proposeAsync(t.Context(), "not UTF-8: \xff"), ErrUnencodable},
			{p.proposeAsync(t.Context(), strings.Repeat("x", maxCommandBytes)), ErrTooLarge},
		} {
			if err := <-refused.response; !errors.Is(err, refused.want) || !NotApplied(err) {
				t.Errorf("%v, want %v", err, refused.want)
			}
		}
		p.gate <- nil
		p.gate <- nil
		p.want("[1 2]", results...)
		if p.bytes != 0 {
			t.Errorf("%d bytes counted in an empty queue", p.bytes)
		}
	})
}

// Canceling the context ends the caller's wait, but the command is still applied.
func TestCanceledCaller(t *testing.T) {
	withProposer(t, func(t *testing.T, p *gatedProposer) {
		ctx, cancel := context.WithCancel(t.Context())
		canceled, waiting := p.proposeAsync(ctx, "leaves"), p.proposeAsync(t.Context(), "stays")
		cancel()
		if err := <-canceled; !errors.Is(err, context.Canceled) || NotApplied(err) {
			t.Errorf("in flight: %v", err)
		}
		p.gate <- nil
		p.gate <- nil
		p.want("[1 1]", waiting)
		if n := len(p.machine.Nodes()); n != 2 {
			t.Errorf("%d commands were applied", n)
		}
	})
}

func TestLazyCommandsShareEntries(t *testing.T) {
	withProposer(t, func(t *testing.T, p *gatedProposer) {
		p.batchCommands = 4
		start := time.Now()
		waited := func(want time.Duration) {
			t.Helper()
			if got := time.Since(start); got != want {
				t.Errorf("an entry after %v, want %v", got, want)
			}
		}
		results := []<-chan error{p.proposeLazy("a"), p.proposeLazy("b"), p.proposeAsync(t.Context(), "c")}
		p.gate <- nil // c is due immediately
		p.want("[3]", results...)
		waited(0)
		results = []<-chan error{p.proposeLazy("d"), p.proposeLazy("e"), p.proposeLazy("f"), p.proposeLazy("g")}
		p.gate <- nil // they fill an entry
		p.want("[3 4]", results...)
		waited(0)
		alone := p.proposeLazy("h")
		p.gate <- nil
		p.want("[3 4 1]", alone)
		waited(lazyDelay)
	})
}

func TestEndOfLeadership(t *testing.T) {
	withProposer(t, func(t *testing.T, p *gatedProposer) {
		inFlight := p.proposeAsync(t.Context(), "in flight")
		queued := p.proposeAsync(t.Context(), "queued")
		lazy := p.proposeLazy("lazy")
		p.disable()
		for _, response := range []<-chan error{queued, lazy, p.proposeAsync(t.Context(), "late")} {
			if err := <-response; !errors.Is(err, ErrNotLeading) || !NotApplied(err) {
				t.Errorf("%v", err)
			}
		}
		idle := p.whenIdle()
		if !p.busy() {
			t.Error("the proposer is idle while an entry is in flight")
		}
		lost := errors.New("any Raft error")
		p.gate <- lost
		if err := <-inFlight; !errors.Is(err, lost) || NotApplied(err) {
			t.Errorf("in flight: %v", err)
		}
		<-idle
	})
}

// The machine rejects an entry that was proposed in an earlier term.
func TestEntryOfAnEarlierTerm(t *testing.T) {
	withProposer(t, func(t *testing.T, p *gatedProposer) {
		go func() { p.gate <- nil }()
		p.term = 8
		r, err := p.propose(t.Context(), announcement("x"))
		if err != nil || r.Rejection == nil || r.Rejection.Kind != fsm.KindWrongTerm {
			t.Errorf("%+v, %v", r, err)
		}
	})
}

func TestNotApplied(t *testing.T) {
	for _, tc := range []struct {
		err  error
		want bool
	}{
		{nil, false},
		{raft.ErrNotLeader, true},
		{raft.ErrEnqueueTimeout, true},
		{raft.ErrLeadershipTransferInProgress, true},
		{ErrNotLeading, true},
		{ErrQueueFull, true},
		{ErrTooLarge, true},
		{ErrUnencodable, true},
		{ErrClosed, true},
		{fmt.Errorf("propose: %w", raft.ErrNotLeader), true},
		{raft.ErrLeadershipLost, false},
		{raft.ErrRaftShutdown, false},
		{raft.ErrAbortedByRestore, false},
		{ErrAbandoned, false},
		{context.Canceled, false},
		{context.DeadlineExceeded, false},
		{fmt.Errorf("the command is in flight: %w", context.DeadlineExceeded), false},
		{errors.New("node is not the leader"), false}, // errors are matched by identity, not by text
	} {
		t.Run(fmt.Sprint(tc.err), func(t *testing.T) {
			if got := NotApplied(tc.err); got != tc.want {
				t.Errorf("%v, want %v", got, tc.want)
			}
		})
	}
}
