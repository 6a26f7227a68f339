package tcc

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
)

const low = -1000000

// TestTransactions: KV and service under one decision.
func TestTransactions(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	t.Run("outcomes", func(t *testing.T) { w.in(t).outcomes() })
	// HTTP clients that book the same flight from the same account all commit.
	t.Run("one flight", func(t *testing.T) {
		for _, clients := range []int{1, 10} {
			name := fmt.Sprintf("for-%d", clients)
			account := cluster.Branch("payments", fmt.Sprintf(`{"op":"add","key":%q,"delta":-10}`, name))
			cluster.SubmitRepeatedly(t, w.Nodes, clients, 50/clients, seats(name, 1), account)
			w.in(t).ends(name, name, 50)
		}
	})
	// Agent and service are killed while a try, confirm or cancel is on its way there, or back.
	for _, call := range []string{"try", "confirm", "cancel"} {
		for _, at := range []side{there, back} {
			for _, victim := range []*local.Process{w.Participants["seats"].Process, w.service.Process} {
				t.Run(fmt.Sprintf("kill of %s, %s %s", victim.Name, call, at), func(t *testing.T) {
					w.in(t).killAt(fmt.Sprintf("%s-%d-%s", call, at, victim.Name), call, at, victim)
				})
			}
		}
	}
}

func (w *world) outcomes() {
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
		{"full", 99, "ann", low, pb.Outcome_ABORT, pb.Reason_APPLICATION, "LH1 has 98 seats left"}, // the service refuses
		{"poor", 1, "bob", 0, pb.Outcome_ABORT, pb.Reason_CONDITION, ""},                           // the account refuses
	} {
		r, err := w.book(test.id, "LH1", test.seats, test.account, test.low)
		if err != nil || r.GetOutcome() != test.outcome || r.GetReason().GetCode() != test.code || test.message != "" && r.GetReason().GetMessage() != test.message {
			w.T.Fatalf("%s: %v, %v", test.id, r, err)
		}
		if got := string(r.GetBranches()[0].GetResult()); test.outcome == pb.Outcome_COMMIT && got != `{"seats": 2}` {
			w.T.Errorf("the result of the service is %q", got)
		}
	}
	r, err := w.Client.Submit(cluster.Within(w.T, cluster.Patience), &pb.SubmitRequest{
		Id: proto.String("odd"), Wait: pb.Wait_COMPLETED, Branches: []*pb.Branch{{Participant: "seats", Payload: []byte(`{"flight": "LH1"}`)}},
	})
	if err != nil || r.GetOutcome() != pb.Outcome_ABORT || r.GetReason().GetMessage() != "invalid payload: KeyError('seats')" {
		w.T.Fatalf("%v, %v", r, err)
	}
	if seats, err := w.service.flight("LH1"); err != nil || seats["confirmed"] != 2 || seats["reserved"] != 0 {
		w.T.Errorf("seats %v, %v", seats, err)
	}
	if ann, bob := w.Scan("payments", "ann")["ann"], w.Scan("payments", "bob")["bob"]; ann != "-10" || bob != "" {
		w.T.Errorf("ann has %q, bob %q", ann, bob)
	}
}

func (w *world) killAt(name, call string, at side, victim *local.Process) {
	least, payments := low, w.Participants["payments"]
	if call == "cancel" {
		least = 0 // the account refuses, so that the seat is given back; but not before it is reserved
		if err := payments.Pause(); err != nil {
			w.T.Fatal(err)
		}
	}
	stopped, goOn := w.gate.next(call, at)
	defer goOn()
	var r *pb.TransactionResponse
	var err error
	answered := make(chan struct{})
	go func() {
		defer close(answered)
		r, err = w.book(name, name, 1, name, least)
	}()
	if call == "cancel" {
		cluster.Eventually(w.T, cluster.Patience, "the seat is reserved", func() bool {
			seats, err := w.service.flight(name)
			return err == nil && seats["reserved"] == 1
		})
		if err := payments.Resume(); err != nil {
			w.T.Fatal(err)
		}
	}
	select {
	case <-stopped:
	case <-answered:
		w.T.Fatalf("no %s came: %v, %v", call, r, err)
	}
	w.Kill(victim)
	goOn()
	w.Restart(victim)
	back := time.Now()
	<-answered
	if err != nil {
		w.T.Fatal(err)
	}
	confirmed := 0
	if r.GetOutcome() == pb.Outcome_COMMIT {
		confirmed = 1
	}
	if want := map[string]pb.Outcome{"confirm": pb.Outcome_COMMIT, "cancel": pb.Outcome_ABORT}[call]; want != 0 && r.GetOutcome() != want {
		w.T.Errorf("the outcome is %v, want %v", r.GetOutcome(), want)
	}
	w.ends(name, name, confirmed)
	w.T.Logf("%s: settled %v after the %s was started again", r.GetOutcome(), time.Since(back).Round(time.Millisecond), victim.Name)
}
