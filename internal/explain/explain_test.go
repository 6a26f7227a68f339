package explain

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// The leader never decides a transaction of an older generation, so the advice must not be to wait.
func TestExplainOlderGeneration(t *testing.T) {
	txn := &pb.TransactionResponse{Id: "t", State: pb.State_STATE_PREPARING, Attempt: &pb.Attempt{Generation: 1, Term: 2, Sequence: 1}}
	for generation, want := range []string{"concordat tx watch t", "concordat tx watch t", "concordat tx resolve t --commit"} {
		e := explain(txn, facts{generation: uint32(generation)}, time.Now())
		if e.decisionLost {
			e.describeEvidence(&pb.Evidence{})
		}
		if got := e.Advice[0].Command; got != want {
			t.Errorf("generation %d: advice %q, want %q", generation, got, want)
		}
	}
}

// An acknowledgement changes no data, so it must not make a doubtful branch look applied.
func TestDoubtOutlastsAcknowledgement(t *testing.T) {
	for state, outcome := range map[pb.State]pb.Outcome{pb.State_STATE_COMMITTED: pb.Outcome_COMMIT, pb.State_STATE_ABORTED: pb.Outcome_ABORT} {
		for number := range pb.Settled_name {
			settled := pb.Settled(number)
			if settled == pb.Settled_LOST { // it has texts of its own
				continue
			}
			txn := &pb.TransactionResponse{Id: "t", State: state, Outcome: outcome, Attempt: &pb.Attempt{}, Branches: []*pb.BranchStatus{
				{Participant: "bank", Settled: settled}, {Participant: "shop", Settled: pb.Settled_SETTLED_DONE},
			}}
			e := explain(txn, facts{}, time.Now())

			want := settled != pb.Settled_SETTLED_DONE && settled != pb.Settled_SETTLED_UNSPECIFIED
			for _, text := range []string{e.Summary, ProblemText(txn)} {
				if strings.Contains(text, "bank may not have applied") != want || want && strings.Contains(text, "everywhere") {
					t.Errorf("%v, %v: %q", state, settled, text)
				}
			}
			if advice := fmt.Sprint(e.Advice); strings.Contains(advice, "the data of bank") != want || want && strings.Contains(advice, "No action") {
				t.Errorf("%v, %v: the advice is %s", state, settled, advice)
			}
		}
	}
}

func TestUnknownIDLeadsToTheLog(t *testing.T) {
	if got := explainUnknown("-a.b", nil).Advice[0].Command; got != "grep -wFe -a.b LOGFILE" {
		t.Errorf("the first advice is %q", got)
	}
}

// A developer asks about a rollback after restarting dev, which has not logged it.
func TestUnknownIDAfterARestartOfDev(t *testing.T) {
	e := explainUnknown("a", nil)
	if !strings.Contains(e.Summary, "restart") {
		t.Errorf("the summary is %q", e.Summary)
	}
	for _, want := range []string{"'concordat dev' logs to its standard error", "--log-level info"} {
		if advice := fmt.Sprint(e.Advice); !strings.Contains(advice, want) {
			t.Errorf("the advice lacks %q: %s", want, advice)
		}
	}
}

func TestAdviceNamesADeclinedCall(t *testing.T) {
	for _, test := range []struct {
		failure  pb.Report_Failure
		statuses []uint32
		want     bool
	}{
		{pb.Report_APPLICATION_ERROR, []uint32{200, 402}, true},
		{pb.Report_APPLICATION_ERROR, []uint32{402, 0}, true},
		{pb.Report_APPLICATION_ERROR, []uint32{402, 200}, false},
		{pb.Report_APPLICATION_ERROR, []uint32{500}, false},
		{pb.Report_DEADLOCK, []uint32{402}, false},
	} {
		report := &pb.Report{Failure: test.failure}
		for _, status := range test.statuses {
			report.Calls = append(report.Calls, &pb.Report_Call{Service: "payments", Status: status})
		}
		e := explainUnknown("a", nil)
		e.describeReport(&pb.ReportedTransaction{Id: "a", Outcome: pb.Outcome_ABORT, Report: report})
		if advice := fmt.Sprint(e.Advice); strings.Contains(advice, "payments declined a call with the status") != test.want {
			t.Errorf("%v: the advice is %s", test, advice)
		}
	}
}

func TestShareText(t *testing.T) {
	for share, want := range map[float64]string{0: "0%", 0.00001: "<0.1%", 0.004: "0.4%", 0.996: "99.6%", 0.9996: ">99.9%", 1: "100%"} {
		if got := ShareText(share); got != want {
			t.Errorf("%v: %q, want %q", share, got, want)
		}
	}
}

func TestDurationText(t *testing.T) {
	for d, want := range map[time.Duration]string{
		-time.Second:                          "0s",
		1234 * time.Millisecond:               "1.23s",
		12*time.Second + 300*time.Millisecond: "12s",
		90 * time.Second:                      "1m30s",
		25*time.Hour + 10*time.Minute + 30:    "25h10m",
		80 * time.Hour:                        "3d",
	} {
		if got := DurationText(d); got != want {
			t.Errorf("%d: %q, want %q", d, got, want)
		}
	}
}
