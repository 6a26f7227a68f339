package sdk

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The calls of a library to the cluster.
const status, submit, release, check, get, report = "Status", "Submit", "Release", "Check", "Get", "Report"

// on has handlers for some calls. n counts the calls of that kind from 1.
type on map[string]func(n int, request *Message) *Message

// nodeProxy stands between one client and the cluster, and records the requests.
type nodeProxy struct {
	c        *C
	client   Client
	handlers on
	mu       sync.Mutex
	requests map[string][]*Message
}

// proxy starts a nodeProxy that forwards the calls without a handler.
func proxy(c *C, handlers on) *nodeProxy {
	p := &nodeProxy{c: c, handlers: handlers, requests: map[string][]*Message{}}
	p.client.Nodes = []string{c.Listen(p.serve)}
	return p
}

func (p *nodeProxy) serve(request *Message) *Message {
	call := get
	switch {
	case request.Path == "/v1/cluster":
		call = status
	case request.Path == "/v1/transactions":
		call = submit
	case strings.HasSuffix(request.Path, ":release"):
		call = release
	case strings.HasSuffix(request.Path, ":check"):
		call = check
	case strings.HasSuffix(request.Path, ":report"):
		call = report
	}
	p.mu.Lock()
	p.requests[call] = append(p.requests[call], request)
	n := len(p.requests[call])
	p.mu.Unlock()
	if h := p.handlers[call]; h != nil {
		return h(n, request)
	}
	return p.c.ToNode(request)
}

func (p *nodeProxy) sent(call string) []*Message {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.requests[call])
}

func (p *nodeProxy) with(s Step) Step { return s.With("client", p.client) }

func (p *nodeProxy) transaction(steps ...Step) Result {
	p.c.Helper()
	return p.c.Script(p.with(Transaction(steps...)))
}

// unanswered returns a call that is prepared, but whose response a gateway replaces.
func unanswered(c *C, steps ...Step) Step {
	return Call(c.Listen(func(request *Message) *Message {
		response := c.Forward(request)
		c.Check(response != nil && response.Status == http.StatusOK, "the call has failed: %v", response)
		return Reply(http.StatusBadGateway)
	}), steps...)
}

func dropped(int, *Message) *Message { return nil }

// first returns a handler that forwards every call but the first.
func first(c *C, h Handler) func(int, *Message) *Message {
	return func(n int, request *Message) *Message {
		if n == 1 {
			return h(request)
		}
		return c.ToNode(request)
	}
}

// nodeError returns an error of a node that leaves open whether the try has had an effect.
func nodeError(status int, reason, action string) *Message {
	details := map[string]string{"reason": reason, "action": action}
	return &Message{Status: status, Body: JSON(map[string]any{"code": "FAILED_PRECONDITION", "message": "refused by the suite", "details": details})}
}

// rejection returns an error of a node that says that the try has had no effect.
func rejection(status int, reason, action string) *Message {
	return nodeError(status, reason, action).With("details", map[string]string{"reason": reason, "action": action, "rejected": "true"})
}

func leaderless(status *Message) *Message {
	if status == nil {
		return nil
	}
	return status.With("ready", false).With("leader", "")
}

// refuseRun makes the cluster refuse the run of a Submit, as an agent does that has given up waiting.
func refuseRun(c *C, submit *Message) {
	body := JSON(map[string]string{"run": submit.Field("run"), "since": submit.Field("since")})
	response := c.ToNode(&Message{Method: "POST", Path: "/v1/transactions/" + submit.Field("id") + ":release", Body: body})
	c.Check(response != nil && response.Status == 200, "Release: %v", response)
}

func text(n int64) string { return strconv.FormatInt(n, 10) }

// counter is a key of the KV participant.
type counter string

func (k counter) add() Step {
	return Payload(kv, fmt.Sprintf(`{"ops": [{"op": "add", "key": %q, "delta": 1}]}`, k))
}

func (k counter) is(c *C, want string) {
	c.Helper()
	values, err := c.System.Client.ReadKV(c.Context(), kv, string(k))
	c.Must(err)
	c.Check(string(values[0].GetValueJson()) == want, "the counter is %q, want %q", values[0].GetValueJson(), want)
}

// votesNo is a payload that its participant refuses.
var votesNo = Payload(kv, `{"ops": [{"op": "unheard-of"}]}`)

var clusterCases = slices.Concat(submitCases, refusalCases, endCases, nodeCases, trustCases, detectorCases)

// slowCases wait for the fixed times of docs/design/libraries.
var slowCases = []Case{
	{Name: "cluster/after 10 s a client gets a new Status, and may wait long again", Once: true, Run: func(c *C) {
		p := proxy(c, nil)
		spy, sent := c.Spy()
		transaction := p.with(Transaction(spy, c.InRun(1, c.Replies(409, lockTimedOut))))
		c.Script(transaction, Sleep(10*time.Second+50*time.Millisecond), transaction).OK()
		c.Check(len(p.sent(status)) > 1, "the client has kept its Status")
		c.Check(waitsInQueue(sent(3)[2]), "the calls: %v", sent(3))
	}},
	{Name: "cluster/a node that never answers delays a Submit by 5 s and a Release by 1 s", Once: true, Run: func(c *C) {
		x := c.Row("a")
		silence := func(*Message) *Message { <-c.Context().Done(); return nil }
		p := proxy(c, on{submit: first(c, silence), release: first(c, silence)})
		p.transaction(x.Add(1)).OK()
		x.Is(101)
		begun := time.Now()
		p.transaction(c.Replies(200, "none"), Fail(500)).Fails("other")
		c.Check(len(p.sent(release)) > 0 && time.Since(begun) < time.Second+*Free, "%d Releases in %v", len(p.sent(release)), time.Since(begun))
	}},
	{Name: "cluster/a Release is repeated after the caller has stopped waiting for it", Once: true, Run: func(c *C) {
		var returned atomic.Bool
		p := proxy(c, on{release: func(_ int, request *Message) *Message {
			if !returned.Load() {
				return Reply(http.StatusServiceUnavailable)
			}
			return c.ToNode(request)
		}})
		x := c.Row("a")
		p.transaction(c.Call(x.Add(1)), Fail(500)).Fails("other")
		returned.Store(true)
		x.Unlocked()
	}},
}

var submitCases = []Case{
	{Name: "cluster/a Submit has the run, its position and both kinds of receipts", Once: true, On: whereCallersSettle, Run: func(c *C) {
		x, y := c.Rows()
		var last atomic.Pointer[Message]
		p := proxy(c, on{status: func(_ int, request *Message) *Message { last.Store(c.ToNode(request)); return last.Load() }})
		var before *Message
		p.transaction(c.Then(func() { before = last.Load() }), x.Add(1), c.Call(y.Add(1))).OK()
		x.Is(101)
		y.Is(101)
		m := p.sent(submit)[0]
		c.Check(m.Field("since") == before.Field("index") && m.Field("wait") == "COMPLETED" && m.Field("chosen_id") != "true", "the Submit is %s after %s", m.Body, before.Body)
		c.Check(strings.HasPrefix(m.Field("own_receipts"), "["+c.A.Participants[0]+"=") && strings.HasPrefix(m.Field("receipts"), "["+c.B.Participants[0]+"="), "%s", m.Body)
		timeout, err := time.ParseDuration(m.Header.Get("Request-Timeout"))
		c.Check(err == nil && timeout < 5*time.Second && m.Header.Get("Concordat-Cluster") == before.Field("cluster_id")+"/"+before.Field("timeline"), "its headers are %v", m.Header)
	}},
	{Name: "cluster/a run without work does not trouble the cluster", Once: true, Run: func(c *C) {
		x := c.Row("a")
		p := proxy(c, nil)
		p.transaction(x.Read()).OK("100")
		p.transaction(x.Add(1), Fail(500)).Fails("other")
		c.Check(len(p.sent(submit))+len(p.sent(release)) == 0, "%d Submits and %d Releases", len(p.sent(submit)), len(p.sent(release)))
	}},
	{Name: "cluster/a run with nothing to submit releases what a service's failed call has left", Once: true, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(c.Call(Try(unanswered(c, x.Add(1))))).OK("other")
		x.Unlocked()
	}},
	{Name: "cluster/payloads commit with the run", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		k := counter(Unique("key"))
		c.Transaction(x.Add(1), k.add()).OK()
		x.Is(101)
		c.Transaction(k.add()).OK()
		k.is(c, "2")
	}},
	{Name: "cluster/a payload that no caller would submit is refused", Once: true, Run: func(c *C) {
		add := counter(Unique("key")).add()
		c.Script(add).Fails("no-transaction")
		c.Serve(add).Fails(Any, "payload")
	}},
	{Name: "cluster/a second payload for one participant is refused, and not dropped", Once: true, Run: func(c *C) {
		c.Transaction(c.Row("a").Add(1), counter(Unique("key")).add(), counter(Unique("key")).add()).Fails(Any)
	}},
	{Name: "cluster/a refused payload aborts the run", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		r := c.Transaction(x.Add(1), c.Call(y.Add(1)), votesNo).Fails("aborted", "unheard-of")
		c.Check(r.Error.Code != "", "the abort has no code: %v", r.Message)
		c.Script(Op("get").With("id", r.Error.ID)).OK("ABORT")
	}},
	{Name: "cluster/Submit commits payloads once, and reports an abort", Once: true, Run: func(c *C) {
		k := counter(Unique("key"))
		p := proxy(c, on{submit: first(c, func(request *Message) *Message { c.ToNode(request); return nil })})
		r := c.Script(p.with(Op("submit", k.add()))).OK()
		c.Script(Op("submit", k.add()).With("id", r.ID), Op("get").With("id", r.ID)).OK("COMMIT")
		k.is(c, "1")
		c.Script(Op("submit", votesNo)).Fails("aborted", "unheard-of")
		r = c.Script(Op("get").With("id", Unique(IDPrefix))).Fails("cluster")
		c.Check(r.Error.Code == "NOT_FOUND", "%v", r.Message)
	}},
	{Name: "cluster/advice: a run adds a payload, and submits only what may commit alone", Once: true, Run: func(c *C) {
		k := counter(Unique("key"))
		c.Transaction(Op("submit", k.add())).Fails(Any, "Submit inside a run")
		c.Transaction(k.add()).OK()
		k.is(c, "1")
		c.Transaction(Outside(Op("submit", k.add())), Fail(500)).Fails("other", "failed on purpose")
		k.is(c, "2")
	}},
	{Name: "cluster/Submit returns the results, also those that are not JSON", Once: true, Run: func(c *C) {
		p := proxy(c, on{submit: func(_ int, request *Message) *Message {
			return c.ToNode(request).With("branches", []map[string]any{
				{"participant": "json", "result": []int{7}}, {"participant": "bytes", "result_base64": "MTJB"}, {"participant": "silent"},
			})
		}})
		r := c.Script(p.with(Op("submit", counter(Unique("key")).add()))).OK()
		c.Check(string(JSON(r.Returned)) == `{"bytes":"MTJB","json":[7]}`, "%v", r.Message)
	}},
	{Name: "cluster/a rejection of Submit is certain only if no try was unanswered", Once: true, Run: func(c *C) {
		k := counter(Unique("key"))
		p := proxy(c, on{submit: func(n int, _ *Message) *Message {
			if n == 2 {
				return nil
			}
			return rejection(403, "PERMISSION_DENIED", "FAIL")
		}})
		c.Script(p.with(Op("submit", k.add()))).Fails("cluster", "refused by the suite")
		r := c.Script(p.with(Op("submit", k.add()))).Fails("unknown-outcome")
		c.Check(r.Error.ID == p.sent(submit)[1].Field("id"), "%v", r.Message)
	}},
	{Name: "cluster/a failed try is repeated unchanged", Once: true, Run: func(c *C) {
		for _, failure := range []*Message{
			nil, {Status: 429}, {Status: 502, Body: []byte("<html>")}, {Status: 503}, {Status: 504},
			nodeError(409, "A_NEW_REASON", "RESEND"), rejection(400, "A_NEW_REASON", "RESEND"),
			{Status: 200, Body: []byte(`{"outcome": "ABORT"}` + strings.Repeat(" ", 100)), BreaksOff: true},
		} {
			x := c.Row("a")
			p := proxy(c, on{submit: first(c, func(*Message) *Message { return failure })})
			p.transaction(x.Add(1)).OK().Ran(1)
			x.Is(101)
			tries := p.sent(submit)
			c.Check(len(tries) > 1 && bytes.Equal(tries[0].Body, tries[1].Body), "after %v the Submit has changed or was not repeated", failure)
		}
	}},
	{Name: "cluster/a run stays with its cluster, even if the address leads to another one", Once: true, Run: func(c *C) {
		var replaced atomic.Bool
		p := proxy(c, on{
			status: func(_ int, request *Message) *Message {
				response := c.ToNode(request)
				if id := []byte(response.Field("cluster_id")); replaced.Load() {
					response.Body = bytes.ReplaceAll(response.Body, id, bytes.Repeat([]byte("0"), len(id)))
				}
				return response
			},
			submit: func(int, *Message) *Message {
				if !replaced.Swap(true) {
					return Reply(http.StatusBadGateway)
				}
				return rejection(409, "WRONG_CLUSTER", "FAIL")
			},
			release: func(int, *Message) *Message { return rejection(409, "WRONG_CLUSTER", "FAIL") },
		})
		x := c.Row("a")
		p.transaction(x.Add(1)).Fails("unknown-outcome").Ran(1)

		original := p.sent(submit)[0]
		c.ToNode(original)
		x.Becomes(101)

		eventually.True(c, "the caller sends a Release", func() bool { return len(p.sent(release)) > 0 })
		for _, m := range slices.Concat(p.sent(submit), p.sent(release)) {
			got, want := m.Header.Get("Concordat-Cluster"), original.Header.Get("Concordat-Cluster")
			c.Check(got == want, "%s is addressed to cluster %s, want %s", m.Path, got, want)
		}
	}},
	{Name: "cluster/the action decides that a Submit fails, whatever its status and reason", Once: true, Run: func(c *C) {
		for _, action := range []string{"FAIL", "A_NEW_ACTION"} {
			p := proxy(c, on{submit: first(c, func(*Message) *Message { return nodeError(503, "NO_LEADER", action) })})
			r := p.transaction(c.Row("a").Add(1)).Fails("cluster").Ran(1)
			c.Check(r.Error.Code == "NO_LEADER", "%v", r.Message)
		}
	}},
	{Name: "cluster/a run that may have committed is neither retried nor reported as failed", Once: true, Run: func(c *C) {
		// A proxy's 403 is no rejection: only a node knows that the try has had no effect.
		for _, failure := range []*Message{nodeError(400, "EXPIRED", "RETRY"), {Status: 403}, Reply(200), Reply(200).With("outcome", "UNDECIDED")} {
			x := c.Row("a")
			answer := func(n int, _ *Message) *Message {
				if n > 1 { // a library may ask again after an answer without an outcome
					return nodeError(500, "", "FAIL")
				}
				return failure
			}
			p := proxy(c, on{submit: answer, release: func(int, *Message) *Message { return Reply(200) }})
			p.transaction(x.Add(1)).Fails("unknown-outcome").Ran(1)

			c.ToNode(p.sent(submit)[0])
			x.Becomes(101)
		}
	}},
	{Name: "cluster/an earlier conflict does not hide an unknown outcome at the deadline", Once: true, Run: func(c *C) {
		p := proxy(c, on{submit: func(int, *Message) *Message { return Reply(http.StatusBadGateway) }, release: func(int, *Message) *Message { return Reply(200) }})
		retried := Transaction(c.InRun(1, c.Replies(409, "failed conflict")), counter(Unique("key")).add())
		c.Script(p.with(retried.With("deadline", 2**Short))).Fails("unknown-outcome").Ran(2)
	}},
	{Name: "cluster/no later answer takes back a commit that the Release has reported", Once: true, Run: func(c *C) {
		for _, later := range []*Message{Reply(200), Reply(200).With("outcome", "ABORT"), rejection(400, "EXPIRED", "RETRY")} {
			x := c.Row("a")
			p := proxy(c, on{submit: func(n int, request *Message) *Message {
				if n > 1 {
					return later
				}
				c.ToNode(request)
				return nodeError(500, "", "FAIL")
			}})
			p.transaction(c.Call(x.Add(1))).OK().Ran(1)
			x.Becomes(101)
		}
	}},
	{Name: "cluster/a lost response commits once", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		p := proxy(c, on{submit: first(c, func(request *Message) *Message { c.ToNode(request); return nil })})
		p.transaction(x.Add(1), c.Call(y.Add(1))).OK()
		x.Is(101)
		y.Is(101)
	}},
}

// commitsPlainly asserts that a caller which adds 1 to x does not notice that another session has settled its branch.
// PostgreSQL must have logged the error that docs/operate/databases.md explains.
func commitsPlainly(c *C, p *nodeProxy, x *Row, logged string) {
	c.Helper()
	r := p.transaction(x.Add(1), AfterCommit(c.Then(func() { x.Is(101) })), AfterRollback(c.Never("a rollback callback runs"))).OK().Ran(1)
	c.Check(len(r.Pending) == 0, "want nothing pending, got %v", r.Message)
	x.Is(101)

	if server, ok := c.A.Server.Process.(*dbserver.Postgres); ok {
		line := regexp.MustCompile(`ERROR:  prepared transaction with identifier "` + r.ID + `:\S+" ` + logged)
		c.Eventually("PostgreSQL logs that the branch "+logged, func() bool { return line.MatchString(server.Tail(math.MaxInt32)) })
	}
}

// whereCallersSettle lists the engines in which a caller commits its own prepared branches.
var whereCallersSettle = []Engine{Postgres, Pgbouncer, MariaDB}

// settlements returns how often a session of MySQL has sent XA COMMIT or XA ROLLBACK.
func settlements(c *C, session string) string {
	return c.A.Column(c, "SELECT SUM(count_star) FROM performance_schema.events_statements_summary_by_thread_by_event_name JOIN performance_schema.threads USING (thread_id)"+
		" WHERE event_name IN ('statement/sql/xa_commit', 'statement/sql/xa_rollback') AND processlist_id = "+session)[0]
}

var endCases = []Case{
	{Name: "cluster/a caller leaves its prepared branch in MySQL to the agent, and still reads its own writes", Layer: DatabaseRule, On: []Engine{MySQL}, Run: func(c *C) {
		c.UseStrict()
		x := c.Row("strict")
		var id, before string
		identify := c.Ask(func(_ int, soFar Report) []Step { id = soFar.Last(); before = settlements(c, id); return nil })
		unchanged := c.Then(func() { c.Check(settlements(c, id) == before, "the session has settled a prepared branch") })
		work := []Step{x.Exec(1), session(c, "strict"), identify}

		p := proxy(c, nil)
		c.Script(p.with(Transaction(work...)), unchanged, Outside(Query("strict", x.Select()))).OK("101")
		m := p.sent(submit)[0]
		c.Check(strings.Contains(m.Field("receipts"), "=") && !strings.Contains(m.Field("own_receipts"), "="), "the Submit is %s", m.Body)

		rejecting := proxy(c, on{submit: func(int, *Message) *Message { return rejection(400, "EXPIRED", "RETRY") }})
		c.Script(Try(rejecting.with(WithoutRetries(work...))), unchanged).OK("conflict")
		x.Becomes(101)
	}},
	{Name: "cluster/a caller accepts that the agent has committed its branch", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		p := proxy(c, on{submit: func(_ int, request *Message) *Message { defer x.Becomes(101); return c.ToNode(request) }})
		commitsPlainly(c, p, x, "does not exist")
	}},
	{Name: "cluster/a caller hands over a branch that it could not commit", Layer: DatabaseRule, On: whereCallersSettle, Run: func(c *C) {
		x := c.Row("a")
		p := proxy(c, on{submit: func(n int, request *Message) *Message {
			if n == 1 {
				refuseRun(c, request) // the branch disappears without a marker
				x.Unlocked()
			}
			return Reply(200).With("id", request.Field("id")).With("outcome", "COMMIT")
		}})
		p.transaction(x.Add(1))
		tries := p.sent(submit)
		c.Check(len(tries) > 1 && tries[1].Field("receipts") == tries[0].Field("own_receipts"), "the Submit was not repeated with the caller's receipt")
	}},
	{Name: "cluster/an unknown outcome has its id, and leaves the branches to the agents", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		p := proxy(c, on{submit: func(int, *Message) *Message { return nodeError(500, "", "FAIL") }, release: func(int, *Message) *Message { return Reply(200) }})
		r := p.transaction(x.Add(1), c.Call(y.Add(1)), AfterCommit(c.Never("the callback runs")), AfterRollback(c.Never("a rollback is reported"))).Fails("unknown-outcome")
		c.ToNode(p.sent(submit)[0]) // it was only delayed
		c.Script(Op("get").With("id", r.Error.ID)).OK("COMMIT")
		x.Becomes(101)
		y.Becomes(101)
	}},
	{Name: "cluster/a rejected Submit is released, and its error reported", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		p := proxy(c, on{submit: func(int, *Message) *Message { return rejection(403, "PERMISSION_DENIED", "FAIL") }})
		r := p.transaction(x.Add(1), c.Call(y.Add(1))).Fails("cluster", "refused by the suite")
		releases := p.sent(release)
		c.Check(r.Error.Code == "PERMISSION_DENIED" && len(releases) > 0 && strings.Count(releases[len(releases)-1].Field("receipts"), "=") == 2, "%v", r.Message)
	}},
	{Name: "cluster/a receipt that the cluster rejects keeps no locks", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		forger := c.Listen(func(request *Message) *Message {
			run, _, _ := strings.Cut(request.Header.Get("Concordat-Transaction"), ";")
			return Reply(200, "1 "+c.B.Participants[0]+"="+run+":forged")
		})
		r := c.Transaction(x.Add(1), c.Call(y.Add(1)), Call(forger)).Fails("cluster")
		c.Check(r.Error.Code == "INVALID_ARGUMENT", "%v", r.Message)
		x.Unlocked()
		y.Unlocked()
	}},
	{Name: "cluster/a commit that has lost a branch is no success", Once: true, Run: func(c *C) {
		x := c.Row("a")
		p := proxy(c, on{submit: func(_ int, request *Message) *Message {
			return c.ToNode(request).With("heuristic", "HEURISTIC_MAYBE_MIXED")
		}})
		p.transaction(x.Add(1), AfterCommit(c.Never("the callback runs")), AfterRollback(c.Never("a rollback is reported"))).FailsWith("unknown-outcome", "unknown-outcome-heuristic", "HEURISTIC_MAYBE_MIXED").Ran(1)
		x.Is(101)
	}},
	{Name: "cluster/a heuristic outcome is unknown, in whichever answer it arrives", Once: true, Run: func(c *C) {
		const mixed = "HEURISTIC_MAYBE_MIXED"
		decided := func(outcome string) *Message {
			return Reply(200).With("outcome", outcome).With("heuristic", mixed).With("reason", map[string]string{"code": "CONFLICT"})
		}
		add := counter(Unique("key")).add()

		for _, outcome := range []string{"COMMIT", "ABORT"} {
			answer := func(int, *Message) *Message { return decided(outcome) }
			used := func(int, *Message) *Message {
				return Reply(200).With("transaction", json.RawMessage(decided(outcome).Body))
			}
			p := proxy(c, on{submit: answer, get: answer, check: used})
			p.transaction(add).Fails("unknown-outcome").Ran(1)
			c.Script(p.with(Op("submit", add))).Fails("unknown-outcome")
			c.Script(p.with(chosen(Unique(IDPrefix)))).Fails("unknown-outcome").Ran(0)
			if r := c.Script(p.with(Op("get").With("id", Unique(IDPrefix)))); r.Last() != "UNDECIDED" {
				r.Fails("unknown-outcome")
			}
		}

		x := c.Row("a")
		p := proxy(c, on{submit: func(n int, request *Message) *Message {
			if response := c.ToNode(request); n > 1 {
				return response.With("heuristic", mixed)
			}
			return nodeError(500, "", "FAIL")
		}})
		p.transaction(c.Call(x.Add(1))).Fails("unknown-outcome").Ran(1)
		x.Becomes(101)
	}},
	{Name: "cluster/a rejection does not undo a copy of the Submit that has committed", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		p := proxy(c, on{submit: first(c, func(request *Message) *Message { c.ToNode(request); return rejection(400, "EXPIRED", "RETRY") })})
		p.transaction(x.Add(1), c.Call(y.Add(1))).OK()
		x.Becomes(101)
		y.Becomes(101)
	}},
	{Name: "cluster/a rejection does not undo a copy of the Submit that is under way", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		p := proxy(c, on{submit: func(int, *Message) *Message { return rejection(403, "PERMISSION_DENIED", "FAIL") }, release: func(int, *Message) *Message { return Reply(200) }})
		p.transaction(x.Add(1), c.Call(y.Add(1)), AfterRollback(c.Never("a rollback is reported"))).Fails(Any, "PERMISSION_DENIED")
		c.ToNode(p.sent(submit)[0])
		x.Becomes(101)
		y.Becomes(101)
	}},
	{Name: "cluster/a caller rolls back itself if no try was sent", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		p := &nodeProxy{c: c, requests: map[string][]*Message{}}
		server := c.ListenTLS(func(request *Message) *Message {
			response := p.serve(request)
			response.Header.Set("Connection", "close")
			return response
		}, nil)
		p.client.Nodes = []string{server.URL}
		c.Script(p.with(Transaction(c.Then(server.Close), x.Add(1)).With("deadline", 3**Short))).FailsWith("cluster", "no-leader", "the commit request reached no node, so this call committed nothing")
		c.Check(!x.Locked(), "the branch is still prepared")
	}},
	{Name: "cluster/a run that was refused, has expired or lost a conflict runs again", Once: true, Run: func(c *C) {
		for _, answer := range []Handler{
			func(request *Message) *Message { refuseRun(c, request); return c.ToNode(request) },
			func(*Message) *Message { return rejection(400, "EXPIRED", "RETRY") },
			func(*Message) *Message { return nodeError(400, "A_NEW_REASON", "RETRY") },
			func(request *Message) *Message { return abortedByConflict(c, request) },
		} {
			x, y := c.Rows()
			p := proxy(c, on{submit: first(c, answer)})
			p.transaction(x.Add(1), c.Call(y.Add(1))).OK()
			x.Is(101)
			y.Is(101)
		}
	}},
	{Name: "cluster/an abort by conflict is final for a chosen id", Once: true, Run: func(c *C) {
		p := proxy(c, on{submit: func(_ int, request *Message) *Message { return abortedByConflict(c, request) }})
		r := c.Script(p.with(chosen(Unique(IDPrefix), c.Row("a").Add(1)))).Fails("aborted").Ran(1)
		c.Check(r.Error.Code == "CONFLICT", "%v", r.Message)
	}},
	{Name: "cluster/cancellation after the Submit does not roll back", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		sent, ended := c.Event("the Submit is sent"), c.Event("the caller has ended")
		p := proxy(c, on{
			submit:  func(int, *Message) *Message { sent.Set(); ended.Wait(); return nil },
			release: func(int, *Message) *Message { return Reply(200) },
		})

		// A library may repeat the Submit in the background until its deadline, which must precede the last check of the pools.
		cancelled := Transaction(x.Add(1), c.Call(y.Add(1)), Op("background", c.Then(sent.Wait), Op("cancel")))
		c.Script(p.with(cancelled.With("deadline", 10*time.Second))).Fails("unknown-outcome")
		ended.Set()
		c.ToNode(p.sent(submit)[0])
		x.Becomes(101)
		y.Becomes(101)
	}},
	{Name: "cluster/a panic in a callback does not hide the commit", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		if r := c.Transaction(x.Add(1), AfterCommit(Op("panic"))); r.Error.Kind != "unknown-outcome" {
			r.OK()
		}
		x.Is(101)
	}},
	{Name: "cluster/cancellations at random moments never contradict the database", Once: true, Alone: true, Thorough: true, Run: func(c *C) {
		cancelAtRandom(c, c.App)
	}},
}

func abortedByConflict(c *C, request *Message) *Message {
	refuseRun(c, request)
	return Reply(200).With("id", request.Field("id")).With("outcome", "ABORT").With("reason", map[string]string{"code": "CONFLICT", "participant": kv, "message": "locked"})
}

// commitsWith asserts that a client can commit.
func commitsWith(c *C, client Client) {
	c.Helper()
	x := c.Row("a")
	c.Script(Transaction(x.Add(1)).With("client", client)).OK()
	x.Is(101)
}

// usesRenewedCredentials asserts that a client presents the certificate that its file has now, to a node that closes each
// connection. With failsFirst, the first Submit after each renewal gets no answer.
func usesRenewedCredentials(c *C, failsFirst bool) {
	file := filepath.Join(c.TempDir(), "client.pem")
	config := serving(certs.For(someNode, "127.0.0.1"))
	var presented atomic.Pointer[[]byte]
	config.SessionTicketsDisabled = true
	config.ClientAuth = tls.RequireAnyClientCert
	config.VerifyPeerCertificate = func(chain [][]byte, _ [][]*x509.Certificate) error { presented.Store(&chain[0]); return nil }

	var failsNext atomic.Bool
	server := c.ListenTLS(func(request *Message) *Message {
		if request.Method == http.MethodPost && failsNext.Swap(false) {
			return nil
		}
		response := c.ToNode(request)
		response.Header.Set("Connection", "close")
		return response
	}, config)

	for range 2 {
		credentials := certs.For(Identity).PEM()
		c.Must(os.WriteFile(file, credentials, 0o600))
		failsNext.Store(failsFirst)

		commitsWith(c, Client{Nodes: []string{server.URL}, Credentials: file})
		leaf, _ := pem.Decode(credentials)
		c.Check(bytes.Equal(*presented.Load(), leaf.Bytes), "the client has presented an old certificate")
	}
}

// failsWith asserts that a client starts no run.
func failsWith(c *C, client Client) {
	c.Helper()
	c.Script(Transaction().With("client", client).With("deadline", 500*time.Millisecond)).Fails(Any).Ran(0)
}

// serving returns the TLS configuration of a server with these credentials.
func serving(credentials *auth.Credentials) *tls.Config {
	certificate, err := tls.X509KeyPair(credentials.PEM(), credentials.PEM())
	if err != nil {
		panic(err)
	}
	return &tls.Config{Certificates: []tls.Certificate{certificate}, ClientAuth: tls.RequestClientCert}
}

var someNode = auth.Identity{Role: auth.Node, Name: "n1"}

var nodeCases = []Case{
	{Name: "cluster/a client finds the leader among dead, silent and other nodes", Once: true, Run: func(c *C) {
		unused := func(int, *Message) *Message { c.Error("a Submit has gone to the wrong node"); return nil }
		silent := proxy(c, on{submit: unused, status: func(int, *Message) *Message { <-c.Context().Done(); return nil }})
		cutOff := proxy(c, on{submit: unused, status: func(_ int, request *Message) *Message { return leaderless(c.ToNode(request)) }})
		dead := []string{fmt.Sprint("http://127.0.0.1:", FreePort(c))}
		commitsWith(c, Client{Nodes: slices.Concat(dead, silent.client.Nodes, cutOff.client.Nodes, proxy(c, nil).client.Nodes)})
	}},
	{Name: "cluster/a client uses a follower if it cannot reach the leader", Once: true, Run: func(c *C) {
		commitsWith(c, proxy(c, on{status: func(_ int, request *Message) *Message { return c.ToNode(request).With("ready", false) }}).client)
	}},
	{Name: "cluster/a client moves on when its node dies during a Submit", Once: true, Run: func(c *C) {
		var dead atomic.Int64 // the node that has got the first Submit
		var client Client
		for node := int64(1); node <= 2; node++ {
			client.Nodes = append(client.Nodes, c.ListenTLS(func(request *Message) *Message {
				if request.Method == "POST" {
					dead.CompareAndSwap(0, node)
				}
				if dead.Load() == node {
					return nil
				}
				return c.ToNode(request)
			}, nil).URL)
		}
		commitsWith(c, client)
	}},
	{Name: "cluster/the URL of a node has no query string, and the error does not show it", Once: true, Run: func(c *C) {
		client := Client{Nodes: []string{proxy(c, nil).client.Nodes[0] + "?key=" + secretInQuery}}
		keepsSecret(c, c.Script(Transaction().With("client", client)).Fails(Any, "query string"))
	}},
	{Name: "cluster/an empty transaction checks the connection, and its error suggests the gRPC port", Once: true, Run: func(c *C) {
		p := proxy(c, nil)
		p.transaction().OK()
		c.Check(len(p.sent(status)) > 0 && len(p.sent(submit))+len(p.sent(report)) == 0, "the check has sent %v", p.requests)

		restart := c.SuspendTimeout()
		insecure := cluster.Start(c, localcluster.Config{Nodes: 1, Insecure: true}).Nodes[0]
		restart()
		token, err := c.System.Client.CreateToken(c.Context(), &pb.CreateTokenRequest{Identity: Identity.String()})
		c.Must(err)

		secure, closed := c.System.Nodes[0], fmt.Sprint("http://127.0.0.1:", FreePort(c))
		clients := []Client{
			{Nodes: []string{"http://" + insecure.RPC}},
			{Nodes: []string{"http://" + secure.RPC}},
			{Nodes: []string{"https://" + secure.RPC}, Credentials: c.System.ClientFile},
			{Nodes: []string{"https://" + secure.RPC}, Token: token.GetSecret(), CA: certs.Directory().CAFile()},
			{Nodes: []string{closed}},
		}
		Concurrently(len(clients), func(i int) {
			// On a busy machine, the deadline can pass during a process's first TLS handshake, before the node has failed.
			var r Result
			c.Eventually("the error names the node", func() bool {
				r = c.Script(Transaction().With("client", clients[i]).With("deadline", *Short)).Fails("cluster")
				return strings.Contains(r.Error.Message, clients[i].Nodes[0])
			})
			suggested := bytes.Contains(r.Body, []byte("gRPC port"))
			c.Check(suggested == (clients[i].Nodes[0] != closed), "%v", r.Message)
		})
	}},
	{Name: "cluster/a client follows no redirect", Once: true, Run: func(c *C) {
		elsewhere := c.Listen(func(*Message) *Message { c.Error("the client has followed a redirect"); return nil })
		failsWith(c, proxy(c, on{status: func(_ int, request *Message) *Message {
			return &Message{Status: 307, Header: http.Header{"Location": {elsewhere + request.Path}}}
		}}).client)
	}},
	{Name: "cluster/a token replaces the certificate, but is never sent in the clear", Once: true, Run: func(c *C) {
		token, err := c.System.Client.CreateToken(c.Context(), &pb.CreateTokenRequest{Identity: Identity.String()})
		c.Must(err)
		commitsWith(c, Client{Nodes: c.System.URLs(), Token: token.GetSecret(), CA: certs.Directory().CAFile()})
		failsWith(c, Client{Nodes: c.System.URLs(), Token: token.GetSecret()}) // the system does not know the CA
		failsWith(c, Client{Nodes: c.System.URLs(), Token: "wrong", CA: certs.Directory().CAFile()})
		cleartext := c.ListenTLS(func(request *Message) *Message {
			c.Check(request.Header.Get("Authorization") == "", "the token was sent over http://")
			return c.ToNode(request)
		}, nil)
		c.Script(Transaction().With("client", Client{Nodes: []string{cleartext.URL}, Token: token.GetSecret()}))
	}},
	{Name: "cluster/the environment may give a token and a CA", Once: true, Run: func(c *C) {
		token, err := c.System.Client.CreateToken(c.Context(), &pb.CreateTokenRequest{Identity: Identity.String()})
		c.Must(err)
		nodes := fmt.Sprintf("CONCORDAT_HTTP_NODES=https://127.0.0.1:%d,%s", FreePort(c), c.System.URLs()[0])
		x := c.Row("a")
		app := c.StartApp(c.Pools, nodes, "CONCORDAT_CREDENTIALS=", "CONCORDAT_TOKEN="+token.GetSecret(), "CONCORDAT_CA="+certs.Directory().CAFile())
		c.PostTo(app, "/run", nil, Transaction(x.Add(1))).OK()
		x.Is(101)
	}},
	{Name: "cluster/credentials may be a directory", Once: true, Run: func(c *C) {
		dir := c.TempDir()
		files := map[string][]byte{}
		for block, rest := pem.Decode(certs.For(Identity).PEM()); block != nil; block, rest = pem.Decode(rest) {
			name := "ca.crt"
			if block.Type == "PRIVATE KEY" {
				name = "tls.key"
			} else if files["tls.crt"] == nil {
				name = "tls.crt"
			}
			files[name] = append(files[name], pem.EncodeToMemory(block)...)
		}
		for name, content := range files {
			c.Must(os.WriteFile(filepath.Join(dir, name), content, 0o600))
		}
		commitsWith(c, Client{Nodes: c.System.URLs(), Credentials: dir})
	}},
	{Name: "cluster/a new connection uses renewed credentials", Once: true, Run: func(c *C) { usesRenewedCredentials(c, false) }},
	{Name: "cluster/the try after a failed one uses renewed credentials", Once: true, Run: func(c *C) { usesRenewedCredentials(c, true) }},
	{Name: "cluster/a client talks only to a node of its CA at the right host", Once: true, Run: func(c *C) {
		foreignCA, err := auth.NewCA()
		c.Must(err)
		foreign, err := foreignCA.Issue(auth.Request{Identity: someNode, Hosts: []string{"127.0.0.1"}})
		c.Must(err)
		impostors := map[string]*auth.Credentials{
			"a participant":        certs.For(auth.Identity{Role: auth.Participant, Name: "shop"}, "127.0.0.1"),
			"a node of another CA": foreign, "a node of another host": certs.For(someNode, "elsewhere.example"),
		}
		client := Client{Credentials: c.System.ClientFile}
		for what, credentials := range impostors {
			server := c.ListenTLS(func(*Message) *Message { c.Errorf("the client has trusted %s", what); return nil }, serving(credentials))
			client.Nodes = append(client.Nodes, server.URL)
		}

		// On a busy machine, a transaction's deadline can pass before any handshake ends. A real node shows that they do end.
		var reached atomic.Int32
		node := c.ListenTLS(func(*Message) *Message { reached.Add(1); return nil }, serving(certs.For(someNode, "127.0.0.1")))
		client.Nodes = append(client.Nodes, node.URL)
		c.Eventually("the client has reached the real node twice", func() bool {
			failsWith(c, client)
			return reached.Load() >= 2
		})
	}},
}
