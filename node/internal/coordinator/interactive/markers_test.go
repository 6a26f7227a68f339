package interactive

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/receipt"
)

// An agent that has given up asks again, so work on its first question would pile up on a busy leader.
func TestMarkersAreNotJudgedForAnAgentThatHasGivenUp(t *testing.T) {
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()

	withoutState := New(Deps{}) // it would panic at the first read
	_, _, err := withoutState.judgeMarkers(cancelled, "bank", []receipt.Branch{{ID: "order-1"}}, nil)
	if !errors.Is(err, context.Canceled) {
		t.Errorf("the question ended with %v", err)
	}
}

// A marker is deleted only if nothing can ask for it again, and is a split only if its run cannot have committed (A8).
func TestVerdictOnAMarker(t *testing.T) {
	const name = "t:run:a"
	attempt := &fsmpb.Attempt{Generation: 1, Term: 1, Sequence: 1}
	commit := func(run, branch string) *fsmpb.Command {
		return &fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: &fsmpb.Begin{
			Id: "t", Run: run, Attempt: attempt, HasSince: true,
			Branches: []*fsmpb.BeginBranch{{Participant: "bank", Application: true, Payload: []byte(branch)}},
		}}}
	}
	finish := &fsmpb.Command{Kind: &fsmpb.Command_Finish{Finish: &fsmpb.Finish{Id: "t", Attempt: attempt, Settled: []uint32{uint32(fsm.SettledDone)}}}}
	keepOnlyOutcomes := &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{Retention: &fsmpb.Retention{Outcomes: 10}}}}
	abortID := &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{Id: "t"}}}
	commitByOperator := &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{Id: "t", Resolved: true, Commit: true}}}
	refuse := func(certain bool) *fsmpb.Command {
		return &fsmpb.Command{Kind: &fsmpb.Command_RefuseRuns{RefuseRuns: &fsmpb.RefuseRuns{Runs: []*fsmpb.RefuseRuns_Run{{Id: "t", Run: "run", HasSince: certain}}}}}
	}
	splits := func(names ...string) *fsmpb.Command {
		return &fsmpb.Command{Kind: &fsmpb.Command_RecordSplits{RecordSplits: &fsmpb.RecordSplits{Participant: "bank", Branches: names}}}
	}
	acknowledge := &fsmpb.Command{Kind: &fsmpb.Command_AcknowledgeSplits{AcknowledgeSplits: &fsmpb.AcknowledgeSplits{Id: "t"}}}
	loseHistory := &fsmpb.Command{Kind: &fsmpb.Command_Claim{Claim: &fsmpb.Claim{Participant: "bank", Description: "more", Generation: 1}}}
	forgetLoss := &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{LostIdsBefore: 2}}}
	becomeDatabase := &fsmpb.Command{Kind: &fsmpb.Command_RegisterParticipant{RegisterParticipant: &fsmpb.RegisterParticipant{Name: "bank", Endpoints: []string{"bank:1"}, Database: true}}}
	var many []string
	for i := range fsm.MaxSplits {
		many = append(many, fmt.Sprint("other:", i))
	}

	type log = []*fsmpb.Command
	for what, c := range map[string]struct {
		log        log
		old, newer bool // than the retention; than the cluster's generation
		want       markerVerdict
	}{
		"its run may still commit":          {want: keepMarker},
		"its run is not finished":           {log: log{commit("run", name)}, want: keepMarker},
		"its run has committed":             {log: log{commit("run", name), finish}, want: deleteMarker},
		"a check may ask for it":            {log: log{commit("run", name), finish, becomeDatabase}, want: keepMarker},
		"its run has committed without it":  {log: log{commit("run", "t:run:b"), finish}, want: recordSplit},
		"another run has committed":         {log: log{commit("other", "t:other:a"), finish}, want: recordSplit},
		"a run has left only its outcome":   {log: log{commit("run", name), finish, keepOnlyOutcomes}, want: deleteMarker},
		"an operator has committed its id":  {log: log{commitByOperator}, want: deleteMarker},
		"its id was aborted":                {log: log{abortID, keepOnlyOutcomes}, want: recordSplit},
		"its run was released":              {log: log{refuse(true)}, old: true, want: recordSplit},
		"its run has timed out":             {log: log{refuse(false)}, want: recordSplit},
		"its commit may be forgotten":       {log: log{refuse(false)}, old: true, want: deleteMarker},
		"there was no room for its split":   {log: log{splits(many...)}, old: true, want: keepMarker},
		"its split is listed":               {log: log{splits(name)}, old: true, want: keepMarker},
		"its split is acknowledged":         {log: log{splits(name), acknowledge}, want: deleteMarker},
		"it is of a lost history":           {log: log{loseHistory}, old: true, want: keepMarker},
		"that history is beyond retention":  {log: log{loseHistory, forgetLoss}, want: deleteMarker},
		"it is of a history after this one": {old: true, newer: true, want: keepMarker},
	} {
		entry, err := fsm.EncodeBatch(1, append(log{
			{Kind: &fsmpb.Command_Establish{Establish: &fsmpb.Establish{ClusterId: "cluster"}}},
			{Kind: &fsmpb.Command_RegisterParticipant{RegisterParticipant: &fsmpb.RegisterParticipant{Name: "bank", Endpoints: []string{"bank:1"}}}},
		}, c.log...))
		if err != nil {
			t.Fatal(err)
		}
		m := fsm.New()
		results, err := m.Apply(1, 1, entry)
		if err != nil || slices.ContainsFunc(results, func(r fsm.Result) bool { return r.Rejection != nil }) {
			t.Fatalf("%s: %+v, %v", what, results, err)
		}

		marker := receipt.Branch{Name: name, ID: "t", Run: "run", Owner: receipt.Owner{Generation: 1}}
		if c.newer {
			marker.Generation++
		}
		if got := judgeMarker(m, m.Participant("bank"), marker, !c.old); got != c.want {
			t.Errorf("%s: got the verdict %d, want %d", what, got, c.want)
		}
	}
}
