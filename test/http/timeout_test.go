package http

import (
	"context"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

const put = `payments {"op": "put", "key": "held", "value": 1}`

// Either timeout header ends the wait at any node. The transaction continues, and a retry returns its outcome.
func TestTimeoutIsCarriedThrough(t *testing.T) {
	env := shared(t)
	release := env.hold("payments")
	const fields = `"id": "held", "timeout": "60s", `
	for _, header := range []http.Header{{"Request-Timeout": {"200ms"}}, {"Grpc-Timeout": {"200m"}}} {
		for i := range env.Nodes {
			started := time.Now()
			r := env.submitWith(i, header, fields, put)
			took := time.Since(started)
			e := parseError(t, r)
			if r.Status != http.StatusGatewayTimeout || e.Code != "DEADLINE_EXCEEDED" || e.Details["txn"] != "held" || !strings.Contains(e.Message, "200ms") {
				t.Errorf("%v at node %d: %d %s", header, i, r.Status, r.Body)
			}
			if took < 100*time.Millisecond {
				t.Errorf("%v at node %d took %s", header, i, took)
			}
		}
	}
	env.beginHeld(env.leader(), put) // on a busy machine all of the above may time out before the Begin
	env.get(env.follower(), "/v1/transactions/held").Expect(t, http.StatusOK, `"state":"STATE_PREPARING"`)
	// If the gateway generated the id, the error has the id and since that a safe retry needs, and a status that
	// clients do not retry automatically.
	var made map[string]string
	eventually.True(env.t, "the answer has the id and since", func() bool {
		r := env.submitWith(env.follower(), http.Header{"Request-Timeout": {"200ms"}}, `"timeout": "60s", `, put)
		made = parseError(t, r).Details
		return r.Status == http.StatusConflict && fsm.CheckID("id", made["txn"]) == nil && made["since"] != ""
	})
	if made["action"] != "FAIL" || made["rejected"] != "false" {
		t.Errorf("sending this request again could commit it twice, but its error has %v", made)
	}
	release()
	env.submit(env.follower(), fields, put).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
	env.submit(env.follower(), `"id": "`+made["txn"]+`", "since": "`+made["since"]+`", "timeout": "60s", `, put).Expect(t, http.StatusOK, `"id":"`+made["txn"]+`"`)
}

// Check waits for an undecided id, and still answers within its timeout.
func TestCheck(t *testing.T) {
	env := shared(t)
	check := func(timeout string) cluster.Response {
		return env.send(env.follower(), http.MethodPost, "/v1/transactions/checked:check", http.Header{"Request-Timeout": {timeout}}, "{}")
	}
	check("30s").Expect(t, http.StatusOK, `{"free":true}`)

	release := env.hold("payments")
	eventually.True(env.t, "Check reports the undecided transaction", func() bool {
		env.submitWith(env.leader(), http.Header{"Request-Timeout": {"200ms"}}, `"id": "checked", "timeout": "60s", `, put)
		started := time.Now()
		return strings.Contains(check("1s").Body, `"state":"STATE_PREPARING"`) && time.Since(started) > 500*time.Millisecond
	})

	release()
	check("30s").Expect(t, http.StatusOK, `"free":false`, `"outcome":"COMMIT"`)
}

// A stream ends with an error event when its timeout expires.
func TestTimeoutOfAWatch(t *testing.T) {
	env := shared(t)
	eventually.True(env.t, "a bookmark comes before the timeout", func() bool {
		r := env.send(0, http.MethodGet, "/v1/transactions:watch", http.Header{"Request-Timeout": {"1500ms"}}, "")
		if !strings.Contains(r.Body, "event: bookmark\n") {
			return false
		}
		r.Expect(t, http.StatusOK, "event: error\n")
		return strings.Contains(r.Body, `"code":"DEADLINE_EXCEEDED"`) // a long election also ends it
	})
	eventually.True(env.t, "an early timeout is an ordinary error", func() bool { // a stalled node may start the stream first
		r := env.send(0, http.MethodGet, "/v1/transactions:watch?resume=1000000", http.Header{"Request-Timeout": {"100ms"}}, "")
		return r.Status == http.StatusGatewayTimeout && strings.Contains(r.Body, `"code":"DEADLINE_EXCEEDED"`)
	})
}

// Unlike a request timeout, an exhausted prepare budget aborts the transaction.
func TestBudgetEnds(t *testing.T) {
	env := shared(t)
	env.hold("payments")
	env.submit(env.follower(), `"timeout": "200ms", `, put).Expect(t, http.StatusOK, `"outcome":"ABORT"`, `"code":"TIMEOUT"`)
}

var cancelledSubmits = regexp.MustCompile(`concordat_grpc_calls_total\{code="(?:Canceled|Unknown)",method="/concordat.v1.Coordinator/Submit"\} (\d+)`)

// A client's disconnect cancels the calls at follower and leader and logs no warning. The transaction continues.
func TestClientDisconnect(t *testing.T) {
	env := shared(t)
	cancelled := func(node int) (n int) {
		for _, m := range cancelledSubmits.FindAllStringSubmatch(env.get(node, "/metrics").Body, -1) {
			one, _ := strconv.Atoi(m[1])
			n += one
		}
		return n
	}
	logged := func() (text string) {
		for _, n := range env.Nodes {
			text += env.logOf(n.Process)
		}
		return text
	}
	problems := func() int { return strings.Count(logged(), "[WARN]") + strings.Count(logged(), "[ERROR]") }
	try := 0
	// On a busy machine an election or a probe of the paused participant may log a warning meanwhile.
	eventually.True(env.t, "a client leaves, and no problem is logged", func() bool {
		try++
		before := problems()
		leader := env.leader()
		follower := (leader + 1) % len(env.Nodes)
		id := "left-" + strconv.Itoa(try)
		atFollower, atLeader := cancelled(follower), cancelled(leader)
		release := env.hold("payments")
		ctx, cancel := context.WithCancel(context.Background())
		left := make(chan cluster.Response)
		body := `{"id": "` + id + `", "timeout": "60s", "branches": [{"participant": "payments", "payload": {"ops": [{"op": "get", "key": "held"}]}}]}`
		go func() {
			left <- cluster.Request(ctx, http.MethodPost, "https://"+env.Nodes[follower].HTTP+"/v1/transactions", nil, body)
		}()
		eventually.True(env.t, "the transaction has begun", func() bool { return env.get(leader, "/v1/transactions/"+id+"?stale=true").Status == http.StatusOK })
		cancel()
		if r := <-left; r.Err == nil {
			t.Fatalf("answered %d %s", r.Status, r.Body)
		}
		eventually.True(env.t, "the call has ended, at the leader as well", func() bool {
			return cancelled(follower) > atFollower && cancelled(leader) > atLeader || problems() != before
		})
		quiet := problems() == before
		release()
		env.post(follower, "/v1/transactions", body).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
		return quiet
	})
}
