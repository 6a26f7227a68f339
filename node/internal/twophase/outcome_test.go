package twophase

import (
	"cmp"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/rpc"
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

// Any node may report a decision. Every other answer about a record needs the leader (P7).
func TestOutcomeOfALoggedAttempt(t *testing.T) {
	attempt := fsm.Attempt{Generation: 1, Term: 1, Sequence: 1}
	rec := &fsm.Txn{ID: "t", Attempt: attempt, Branches: make([]fsm.Branch, 1)}
	register := func(database bool) *fsmpb.Command {
		return &fsmpb.Command{Kind: &fsmpb.Command_RegisterParticipant{RegisterParticipant: &fsmpb.RegisterParticipant{Name: "a", Endpoints: []string{"a:1"}, Database: database}}}
	}
	begin := &fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: &fsmpb.Begin{Id: "t", Attempt: AttemptLog(attempt), Branches: []*fsmpb.BeginBranch{{Participant: "a"}}}}}
	commit, abort := OperatorDecideCommand(rec, true), OperatorDecideCommand(rec, false)
	finish := FinishCommand(rec, func(int) fsm.Settled { return fsm.SettledDone })
	forget := &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{Retention: &fsmpb.Retention{}}}}

	type log = []*fsmpb.Command
	for name, c := range map[string]struct {
		log        log
		asker      string
		want       pb.BranchOutcome_Answer
		finished   bool // the participant may forget the branch
		onlyLeader bool
	}{
		"undecided":                     {log: log{register(false), begin}, want: pb.BranchOutcome_WAIT, onlyLeader: true},
		"committing":                    {log: log{register(false), begin, commit}, want: pb.BranchOutcome_COMMIT},
		"aborting":                      {log: log{register(false), begin, abort}, want: pb.BranchOutcome_ABORT},
		"committed":                     {log: log{register(false), begin, commit, finish}, want: pb.BranchOutcome_COMMIT, finished: true},
		"committed above the watermark": {log: log{register(true), begin, commit, finish}, want: pb.BranchOutcome_COMMIT},
		"forgotten":                     {log: log{register(false), begin, commit, finish, forget}, want: pb.BranchOutcome_FORGOTTEN, finished: true, onlyLeader: true},
		"the branch of another":         {log: log{register(false), begin, commit}, asker: "b", want: pb.BranchOutcome_MISMATCH},
		"not begun, asked by another":   {asker: "b", want: pb.BranchOutcome_MISMATCH},
	} {
		entry, err := fsm.EncodeBatch(1, append(log{{Kind: &fsmpb.Command_Establish{Establish: &fsmpb.Establish{ClusterId: "cluster"}}}}, c.log...))
		m := fsm.New()
		if err == nil {
			_, err = m.Apply(1, 1, entry)
		}
		if err != nil {
			t.Fatal(err)
		}

		digest := fsm.DigestOf(nil)
		b := &pb.BranchRef{Id: "t", Participant: "a", Digest: digest[:], Attempt: rpc.AttemptProto(attempt)}
		for _, leads := range []bool{true, false} {
			want := &pb.BranchOutcome{Branch: b}
			if leads || !c.onlyLeader {
				want.Answer = c.want
				want.Finished = c.finished
			}
			if got := Outcome(m, &pb.OutcomesRequest{Participant: cmp.Or(c.asker, "a")}, b, leads, pb.BranchOutcome_ABORT); !proto.Equal(got, want) {
				t.Errorf("%s, at the leader %t: got %v, want %v", name, leads, got, want)
			}
		}
	}
}
