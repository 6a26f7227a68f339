package twophase

import (
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A node that does not know an attempt may only lag behind. The leader alone knows that it will never begin (P7).
func TestOutcomeOfUnknownAttempt(t *testing.T) {
	attempts := NewAttempts(fsm.Attempt{Generation: 2, Term: 5}, 0, nil)
	inFlight := attempts.Allocate()
	for name, c := range map[string]struct {
		attempt fsm.Attempt
		want    pb.BranchOutcome_Answer // of the leader
	}{
		"of an earlier term":       {fsm.Attempt{Generation: 2, Term: 4, Sequence: 1}, pb.BranchOutcome_ABORT},
		"whose Begin is in flight": {inFlight, pb.BranchOutcome_WAIT},
		"of an older generation":   {fsm.Attempt{Generation: 1, Term: 4, Sequence: 1}, pb.BranchOutcome_FORGOTTEN},
		"of a later term":          {fsm.Attempt{Generation: 2, Term: 6, Sequence: 1}, 0},
	} {
		a := c.attempt
		b := &pb.BranchRef{Id: "t", Participant: "a", Digest: make([]byte, len(fsm.Digest{})), Attempt: &pb.Attempt{Generation: a.Generation, Term: a.Term, Sequence: a.Sequence}}
		if o := Outcome(fsm.New(), &pb.OutcomesRequest{Participant: "a"}, b, true, attempts.View(a)); o.Answer != c.want || o.Finished != (c.want == pb.BranchOutcome_ABORT) {
			t.Errorf("an attempt %s: the leader answers %v, want %v", name, o, c.want)
		}
		if o := Outcome(fsm.New(), &pb.OutcomesRequest{Participant: "a"}, b, false, attempts.View(a)); o.Answer != 0 || o.Finished {
			t.Errorf("an attempt %s: a follower answers %v", name, o)
		}
	}
}
