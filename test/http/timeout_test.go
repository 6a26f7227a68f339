package http

import (
	"context"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/cluster"
)

const put = `payments {"op": "put", "key": "held", "value": 1}`

// A client's timeout ends its wait, in either form of the header and at any
// node; the transaction goes on, and the same request learns its outcome.
func TestTimeoutIsCarriedThrough(t *testing.T) {
	w := shared(t)
	release := w.hold("payments")
	const fields = `"id": "held", "timeout": "60s", `
	for _, header := range []http.Header{{"Request-Timeout": {"200ms"}}, {"Grpc-Timeout": {"200m"}}} {
		for i := range w.Nodes {
			started := time.Now()
			r := w.submitWith(i, header, fields, put)
			took, e := time.Since(started), failure(t, r)
			if r.Status != http.StatusGatewayTimeout || e.Code != "DEADLINE_EXCEEDED" || e.Details["txn"] != "held" || !strings.Contains(e.Message, "200ms") {
				t.Errorf("%v at node %d: %d %s", header, i, r.Status, r.Body)
			}
			if took < 100*time.Millisecond || took > cluster.Patience {
				t.Errorf("%v at node %d took %s", header, i, took)
			}
		}
	}
	w.get(w.follower(), "/v1/transactions/held").Expect(t, http.StatusOK, `"state":"STATE_PREPARING"`)
	// An id that the gateway made comes back with the error, and with since: both settle
	// it. The status is one that clients do not repeat without them.
	var made map[string]string
	w.eventually("the answer has the id and since", func() bool {
		r := w.submitWith(w.follower(), http.Header{"Request-Timeout": {"200ms"}}, `"timeout": "60s", `, put)
		made = failure(t, r).Details
		return r.Status == http.StatusConflict && fsm.CheckID("id", made["txn"]) == nil && made["since"] != ""
	})
	release()
	w.submit(w.follower(), fields, put).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
	w.submit(w.follower(), `"id": "`+made["txn"]+`", "since": "`+made["since"]+`", "timeout": "60s", `, put).Expect(t, http.StatusOK, `"id":"`+made["txn"]+`"`)
}

// A stream ends when its reader said it would, and says so.
func TestTimeoutOfAWatch(t *testing.T) {
	w := shared(t)
	w.eventually("a bookmark comes before the timeout", func() bool {
		r := w.send(0, http.MethodGet, "/v1/transactions:watch", http.Header{"Request-Timeout": {"1500ms"}}, "")
		r.Expect(t, http.StatusOK, "event: error\n", `"code":"DEADLINE_EXCEEDED"`)
		return strings.Contains(r.Body, "event: bookmark\n")
	})
	w.send(0, http.MethodGet, "/v1/transactions:watch?resume=1000000", http.Header{"Request-Timeout": {"100ms"}}, "").
		Expect(t, http.StatusGatewayTimeout, `"code":"DEADLINE_EXCEEDED"`)
}

// The prepare budget is of the transaction, not of the wait: when it ends, the answer is an abort.
func TestBudgetEnds(t *testing.T) {
	w := shared(t)
	w.hold("payments")
	w.submit(w.follower(), `"timeout": "200ms", `, put).Expect(t, http.StatusOK, `"outcome":"ABORT"`, `"code":"TIMEOUT"`)
}

var cancelledSubmits = regexp.MustCompile(`concordat_grpc_calls_total\{code="(?:Canceled|Unknown)",method="/concordat.v1.Coordinator/Submit"\} (\d+)`)

// A client that leaves ends its wait in the node: the calls behind it end, and
// nothing is logged. The transaction goes on.
func TestClientThatLeaves(t *testing.T) {
	w := shared(t)
	leader, follower := w.leader(), w.follower()
	cancelled := func(node int) (n int) {
		for _, m := range cancelledSubmits.FindAllStringSubmatch(w.get(node, "/metrics").Body, -1) {
			one, _ := strconv.Atoi(m[1])
			n += one
		}
		return n
	}
	logged := func() (text string) {
		for _, n := range w.Nodes {
			b, err := os.ReadFile(n.Log)
			if err != nil {
				t.Fatal(err)
			}
			text += string(b)
		}
		return text
	}
	problems := func() int { return strings.Count(logged(), "[WARN]") + strings.Count(logged(), "[ERROR]") }
	atFollower, atLeader, before := cancelled(follower), cancelled(leader), problems()
	release := w.hold("payments")
	ctx, leave := context.WithCancel(context.Background())
	left := make(chan cluster.Response)
	body := `{"id": "left", "timeout": "60s", "branches": [{"participant": "payments", "payload": {"ops": [{"op": "get", "key": "held"}]}}]}`
	go func() {
		left <- cluster.Request(ctx, http.MethodPost, "http://"+w.Nodes[follower].HTTP+"/v1/transactions", nil, body)
	}()
	w.eventually("the transaction has begun", func() bool { return w.get(leader, "/v1/transactions/left?stale=true").Status == http.StatusOK })
	leave()
	if r := <-left; r.Err == nil {
		t.Fatalf("answered %d %s", r.Status, r.Body)
	}
	w.eventually("the call has ended, at the leader as well", func() bool { return cancelled(follower) > atFollower && cancelled(leader) > atLeader })
	if problems() != before {
		t.Errorf("a client that left is logged as a problem: %s", logged())
	}
	release()
	w.post(follower, "/v1/transactions", body).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
}
