//go:build soak

package crash

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// tx is one transaction of the workload and the result that its client received.
type tx struct {
	kind     string
	via      *rpc.Conn // if set, the only node that the client calls
	req      *pb.SubmitRequest
	outcome  pb.Outcome // UNSPECIFIED if unknown
	reason   *pb.Reason
	rejected bool // definitely never begun
	err      error
}

// callTimeout is longer than a failover.
const callTimeout = 10 * time.Second

// transaction returns a transaction that writes a unique marker key and runs ops at both participants, and also
// runs paymentOps at payments.
func (h *harness) transaction(kind, ops, paymentOps string) *tx {
	id := fmt.Sprintf("r%d-%s", h.round, kind)
	mark := `{"op":"put","key":"t/` + id + `","value":1}`
	return &tx{kind: kind, req: &pb.SubmitRequest{
		Id: &id, Branches: []*pb.Branch{cluster.Branch(seats, mark+ops), cluster.Branch(payments, mark+ops+paymentOps)},
	}}
}

// workload concurrently runs a commit, an abort, a read, two conflicting transactions, one transaction via each
// node, one over HTTP, and an Abort of an unused id.
func (h *harness) workload() []*tx {
	h.round++
	const count = `,{"op":"add","key":"total","delta":1}`
	read := h.transaction("read", "", "")
	for _, b := range read.req.GetBranches() {
		b.Payload = []byte(`{"ops":[{"op":"get","key":"never-written"}]}`)
	}
	txs := []*tx{
		read, h.transaction("commit", "", ""), h.transaction("abort", "", `,{"op":"check","key":"never","exists":true}`),
		h.transaction("one", count, ""), h.transaction("other", count, ""), h.transaction("refuse", "", ""), h.transaction("http", "", ""),
	}
	for id, conn := range h.direct {
		x := h.transaction("by-"+id, "", "")
		x.via = conn
		txs = append(txs, x)
	}
	var clients sync.WaitGroup
	for _, x := range txs {
		clients.Go(func() { h.run(x) })
	}
	clients.Wait()
	return txs
}

// run sends x and records the result.
func (h *harness) run(x *tx) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	var r *pb.TransactionResponse
	switch {
	case x.kind == "refuse":
		r, x.err = h.Client.Abort(ctx, &pb.AbortRequest{Id: x.req.GetId()})
	case x.kind == "http":
		r, x.err = h.post(ctx, x)
	case x.via != nil:
		node := pb.NewCoordinatorClient(x.via)
		if r, x.err = node.Submit(ctx, x.req); x.err != nil {
			return
		}
		// Get and Abort must return the same outcome.
		if again, err := node.Get(ctx, &pb.GetRequest{Id: x.req.GetId()}); err == nil {
			h.recordOutcome(x, again)
		}
		if again, err := node.Abort(ctx, &pb.AbortRequest{Id: x.req.GetId()}); err == nil {
			h.recordOutcome(x, again)
		}
	default:
		r, x.err = h.Client.Submit(ctx, x.req)
		x.rejected = x.err != nil && !errors.As(x.err, new(*rpc.UnknownOutcome))
	}
	if x.err == nil {
		h.recordOutcome(x, r)
	}
}

// post submits x to one node over HTTP, without retries.
func (h *harness) post(ctx context.Context, x *tx) (*pb.TransactionResponse, error) {
	url := h.URL(h.Nodes[len(x.req.GetId())%len(h.Nodes)]) + "/v1/transactions"
	r := cluster.Request(ctx, http.MethodPost, url, nil, cluster.Body(x.req.GetId(), x.req.GetBranches()...))
	var answer struct {
		Outcome string
		Reason  struct{ Code string }
	}
	if err := json.Unmarshal([]byte(r.Body), &answer); err != nil || r.Status != http.StatusOK {
		return nil, fmt.Errorf("%d %s %v", r.Status, r.Body, r.Err)
	}
	return &pb.TransactionResponse{
		Outcome: pb.Outcome(pb.Outcome_value[answer.Outcome]), Reason: &pb.Reason{Code: pb.Reason_Code(pb.Reason_Code_value[answer.Reason.Code])},
	}, nil
}

// recordOutcome stores the outcome of x and fails if it has changed.
func (h *harness) recordOutcome(x *tx, r *pb.TransactionResponse) {
	if x.outcome != pb.Outcome_OUTCOME_UNSPECIFIED && x.outcome != r.GetOutcome() {
		h.T.Errorf("the outcome of %s changed from %v to %v", x.req.GetId(), x.outcome, r.GetOutcome())
	}
	x.outcome = r.GetOutcome()
	x.reason = r.GetReason()
}

// audit checks that the participants' data match the outcomes that clients received, and that no branch or lock
// is left. All processes must be running. If nodesOnly is true, no participant has crashed, so unexpected aborts
// are failures too (P9).
func (h *harness) audit(txs []*tx, nodesOnly bool) {
	h.T.Helper()
	eventually.True(h.T, "a later transaction commits", func() bool { // a participant may still be starting
		h.round++
		later := h.transaction("later", "", "")
		h.run(later)
		txs = append(txs, later)
		return later.outcome == pb.Outcome_COMMIT
	})
	for _, x := range txs {
		h.confirmOutcome(x)
		aborts := x.kind == "abort" || x.kind == "refuse"
		excused := !nodesOnly || x.kind == "later" || (x.kind == "one" || x.kind == "other") && x.reason.GetCode() == pb.Reason_CONFLICT
		if committed := x.outcome == pb.Outcome_COMMIT; committed && aborts || !committed && !aborts && !excused {
			h.T.Errorf("%s: unexpected outcome %v: %v, %v", x.req.GetId(), x.outcome, x.reason, x.err)
		}
	}
	for _, name := range []string{seats, payments} {
		eventually.True(h.T, "no branch is in doubt at "+name, func() bool {
			d, err := h.Client.DescribeParticipant(cluster.Within(h.T, 2*time.Second), name)
			return err == nil && d.GetPrepared() == 0
		})
	}
	h.Settled(cluster.Patience)
	for _, name := range []string{seats, payments} {
		marks := h.Scan(name, "t/")
		counted := 0
		for key := range marks {
			if strings.HasSuffix(key, "-one") || strings.HasSuffix(key, "-other") {
				counted++
			}
		}
		if total := h.Scan(name, "total")["total"]; total != fmt.Sprint(counted) && total+fmt.Sprint(counted) != "0" {
			h.T.Errorf("%s: %d transactions incremented the counter, but it is %q", name, counted, total)
		}
		for _, x := range txs {
			_, exists := marks["t/"+x.req.GetId()]
			if want := x.outcome == pb.Outcome_COMMIT && x.kind != "read"; exists != want {
				h.T.Errorf("%s: marker of %s exists: %v, but the outcome is %v", name, x.req.GetId(), exists, x.outcome)
			}
		}
	}
}

// confirmOutcome fetches the outcome of x by id and compares it with the recorded one, if any.
func (h *harness) confirmOutcome(x *tx) {
	h.T.Helper()
	if x.rejected { // the cluster has no record of it
		return
	}
	var r *pb.TransactionResponse
	var err error
	if ctx := cluster.Within(h.T, cluster.Patience); x.kind == "refuse" && x.outcome == pb.Outcome_OUTCOME_UNSPECIFIED {
		r, err = h.Client.Abort(ctx, &pb.AbortRequest{Id: x.req.GetId()})
	} else { // Submit is idempotent
		r, err = h.Client.Submit(ctx, x.req)
	}
	if err != nil {
		h.T.Fatalf("cannot determine the outcome of %s: %v", x.req.GetId(), err)
	}
	h.recordOutcome(x, r)
}
