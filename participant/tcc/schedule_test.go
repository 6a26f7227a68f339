package tcc

import (
	"context"
	"fmt"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// attemptState is the state of one attempt in a correct cluster.
type attemptState struct {
	work     participant.Work
	prepared bool // voted PREPARED
	commit   bool // decided
	abort    bool // decided, or never begun
	settled  bool // acknowledged
}

// schedule sends requests for one id in random order, drops calls and responses, and kills the agent.
type schedule struct {
	*rapid.T
	s        *service
	a        *agent
	attempts []*attemptState
	lost     int
}

func (p *schedule) any() *attemptState { return rapid.SampledFrom(p.attempts).Draw(p.T, "attempt") }

// begin starts a new attempt. The previous one must be aborted, or committed and settled.
func (p *schedule) begin() {
	if n := len(p.attempts); n > 0 {
		if last := p.attempts[n-1]; last.commit && !last.settled {
			return
		} else if !last.commit {
			last.abort = true
		}
	}
	flight := rapid.SampledFrom([]string{"x", "x", "y"}).Draw(p.T, "flight")
	w := payload("t", uint64(len(p.attempts)+1), fmt.Sprintf(`{"flight":%q,"seats":1}`, flight))
	p.attempts = append(p.attempts, &attemptState{work: w})
}

func (p *schedule) prepare(f *attemptState) {
	v, err := p.a.Prepare(context.Background(), f.work)
	switch {
	case err != nil && !participant.IsTransient(err):
		p.Fatalf("Prepare: %v", err)
	case err == nil && v.Kind == pb.Vote_VOTE_PREPARED:
		if f.settled {
			p.Fatalf("attempt %s was settled, and is prepared again", f.work.Attempt)
		}
		f.prepared = true
	}
}

func (p *schedule) settle(f *attemptState) {
	if !f.commit && !f.abort {
		return
	}
	st, err := p.a.settle(f.work, f.commit)
	switch {
	case participant.IsTransient(err):
	case err != nil:
		p.Fatalf("settle: %v", err)
	case st.Settled == done:
		f.settled = true
	case st.Settled != pb.Settled_SETTLED_UNSPECIFIED:
		p.Fatalf("attempt %s (commit: %t) is %v: %s", f.work.Attempt, f.commit, st.Settled, st.Message)
	}
}

// lose drops the next few requests or responses.
func (p *schedule) lose() {
	p.lost++
	hook := dropCalls("", rapid.Int64Range(1, 3).Draw(p.T, "calls"))
	if rapid.Bool().Draw(p.T, "drop requests") {
		p.s.setHooks(hook, nil)
	} else {
		p.s.setHooks(nil, hook)
	}
}

func (p *schedule) decide(f *attemptState) {
	if f.commit || f.abort {
		return
	}
	if f.prepared && f == p.attempts[len(p.attempts)-1] {
		f.commit = true
	} else {
		f.abort = true
	}
}

// finish delivers every decision until it is acknowledged.
func (p *schedule) finish() {
	p.s.setHooks(nil, nil)
	for deadline := time.Now().Add(2 * time.Minute); ; {
		left := 0
		for _, f := range p.attempts {
			if !f.settled {
				f.abort = !f.commit
				p.settle(f)
				left++
			}
		}
		if left == 0 && p.a.openCount() == 0 {
			break
		}
		if time.Now().After(deadline) {
			p.Fatalf("%d attempts are not settled, %d reservations are open", left, p.a.openCount())
		}
	}
	committed := map[string]int64{}
	for _, f := range p.attempts {
		if f.commit {
			committed[string(f.work.Payload)]++
		}
	}
	for _, flight := range []string{"x", "y"} {
		want := committed[fmt.Sprintf(`{"flight":%q,"seats":1}`, flight)]
		if got := p.s.confirmed(flight); got != want {
			p.Fatalf("%d seats of %s are confirmed, %d were committed: %v", got, flight, want, p.s.ledger())
		}
	}
	for key, l := range p.s.ledger() {
		if l.State == "reserved" {
			p.Fatalf("%s is still reserved: %q", key, l.Events)
		}
	}
}

// In any schedule, each reservation is settled exactly once, as its transaction was decided.
func TestAnySchedule(t *testing.T) {
	var committed, aborted, lost int
	rapid.Check(t, func(r *rapid.T) {
		s, a := newAgent(t)
		defer s.server.Close()
		defer func() { _ = a.Close() }()
		p := &schedule{T: r, s: s, a: a}
		p.begin()
		r.Repeat(map[string]func(*rapid.T){
			"begin":   func(*rapid.T) { p.begin() },
			"prepare": func(*rapid.T) { p.prepare(p.any()) },
			"again":   func(*rapid.T) { p.prepare(p.attempts[len(p.attempts)-1]) },
			"decide":  func(*rapid.T) { p.decide(p.attempts[len(p.attempts)-1]) },
			"settle":  func(*rapid.T) { p.settle(p.any()) },
			"lose":    func(*rapid.T) { p.lose() },
			"crash":   func(*rapid.T) { a.crash() },
		})
		p.finish()
		for _, f := range p.attempts {
			if f.commit {
				committed++
			} else {
				aborted++
			}
		}
		lost += p.lost
	})
	if committed == 0 || aborted == 0 || lost == 0 {
		t.Errorf("insufficient coverage: %d committed, %d aborted, %d losses", committed, aborted, lost)
	}
	t.Logf("%d committed, %d aborted, %d losses", committed, aborted, lost)
}
