package e2e

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

const low = -1000000

// A KV branch and a TCC branch always get the same outcome.
func TestTCCTransactions(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	f := newTCCFixture(t)
	t.Run("outcomes", func(t *testing.T) { f.forTest(t).checkOutcomes() })
	// Kill the agent or the service while each kind of request or response is in flight.
	for _, call := range []string{"try", "confirm", "cancel"} {
		for _, at := range []phase{beforeService, afterService} {
			for _, victim := range []*localcluster.Process{f.Participants["seats"].Process, f.service.Process} {
				t.Run(fmt.Sprintf("kill of %s, %s %s", victim.Name, call, at), func(t *testing.T) {
					f.forTest(t).killAt(fmt.Sprintf("%s-%d-%s", call, at, victim.Name), call, at, victim)
				})
			}
		}
	}
}

func (f *tccFixture) checkOutcomes() {
	for _, test := range []struct {
		id      string
		seats   int
		account string
		low     int
		outcome pb.Outcome
		code    pb.Reason_Code
		message string
	}{
		{"commit", 2, "ann", low, pb.Outcome_COMMIT, 0, ""},
		{"full", 1999, "ann", low, pb.Outcome_ABORT, pb.Reason_APPLICATION, "LH1 has 1998 seats left"}, // the service refuses
		{"poor", 1, "bob", 0, pb.Outcome_ABORT, pb.Reason_CONDITION, ""},                               // the account refuses
	} {
		r, err := f.book(test.id, "LH1", test.seats, test.account, test.low)
		if err != nil || r.GetOutcome() != test.outcome || r.GetReason().GetCode() != test.code || test.message != "" && r.GetReason().GetMessage() != test.message {
			f.T.Fatalf("%s: %v, %v", test.id, r, err)
		}
		if got := string(r.GetBranches()[0].GetResult()); test.outcome == pb.Outcome_COMMIT && got != `{"seats": 2}` {
			f.T.Errorf("the result of the service is %q", got)
		}
	}
	r, err := f.Client.Submit(cluster.Within(f.T, cluster.Patience), &pb.SubmitRequest{
		Id: proto.String("odd"), Wait: pb.Wait_COMPLETED, Branches: []*pb.Branch{{Participant: "seats", Payload: []byte(`{"flight": "LH1"}`)}},
	})
	if err != nil || r.GetOutcome() != pb.Outcome_ABORT || r.GetReason().GetMessage() != "invalid payload: KeyError('seats')" {
		f.T.Fatalf("%v, %v", r, err)
	}
	if seats, err := f.service.flight("LH1"); err != nil || seats["confirmed"] != 2 || seats["reserved"] != 0 {
		f.T.Errorf("seats %v, %v", seats, err)
	}
	if ann, bob := f.Scan("payments", "ann")["ann"], f.Scan("payments", "bob")["bob"]; ann != "-10" || bob != "" {
		f.T.Errorf("ann has %q, bob %q", ann, bob)
	}
}

func (f *tccFixture) killAt(name, call string, at phase, victim *localcluster.Process) {
	minBalance := low
	payments := f.Participants["payments"]
	if call == "cancel" {
		minBalance = 0 // payments votes no, but is paused until the seat is reserved
		f.Reachable(2)
		if err := payments.Pause(); err != nil {
			f.T.Fatal(err)
		}
	}
	stopped, resume := f.proxy.pauseNext(call, at)
	defer resume()
	var r *pb.TransactionResponse
	var err error
	answered := make(chan struct{})
	go func() {
		defer close(answered)
		r, err = f.book(name, name, 1, name, minBalance)
	}()
	if call == "cancel" {
		eventually.True(f.T, "the seat is reserved", func() bool {
			seats, err := f.service.flight(name)
			return err == nil && seats["reserved"] == 1
		})
		if err := payments.Resume(); err != nil {
			f.T.Fatal(err)
		}
	}
	select {
	case <-stopped:
	case <-answered:
		f.T.Fatalf("no %s was sent: %v, %v", call, r, err)
	}
	f.Kill(victim)
	resume()
	f.Restart(victim)
	restarted := time.Now()
	<-answered
	if err != nil {
		f.T.Fatal(err)
	}
	confirmed := 0
	if r.GetOutcome() == pb.Outcome_COMMIT {
		confirmed = 1
	}
	if want := map[string]pb.Outcome{"confirm": pb.Outcome_COMMIT, "cancel": pb.Outcome_ABORT}[call]; want != 0 && r.GetOutcome() != want {
		f.T.Errorf("the outcome is %v, want %v", r.GetOutcome(), want)
	}
	f.wantBooked(name, name, confirmed)
	f.T.Logf("%s: settled %v after the %s was started again", r.GetOutcome(), time.Since(restarted).Round(time.Millisecond), victim.Name)
}

// HTTP clients that book the same flight from the same account all commit.
func TestTCCOneRow(t *testing.T) {
	testgroup.Slow(t)
	testgroup.Contention(t)
	t.Parallel()
	f := newTCCFixture(t)
	account := cluster.Branch("payments", `{"op":"add","key":"ann","delta":-10}`)
	f.wantBooked("LH1", "ann", cluster.Contend(t, f.Nodes, 50, 0, seats("LH1", 1), account))
}
