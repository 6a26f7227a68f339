package concordat

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
)

// steps matches the journal entries that are part of ending a run.
const steps = `^(submit|release|check)|PREPARE TRANSACTION|(COMMIT|ROLLBACK) PREPARED`

func short(journal string) string {
	return strings.NewReplacer("PREPARE TRANSACTION", "prepare", "COMMIT PREPARED", "commit", "ROLLBACK PREPARED", "rollback", " | ", " ").Replace(journal)
}

// kind formats an error's kind and reason for comparison.
func kind(err error) string {
	var e *Error
	if !errors.As(err, &e) {
		return fmt.Sprint(err)
	}
	name := "error"
	if e.kind != nil {
		name = strings.TrimPrefix(e.kind.Error(), "concordat: ")
	}
	return strings.TrimSpace(name + " " + e.Reason)
}

func TestEndOfARun(t *testing.T) {
	for _, c := range []struct {
		id, submit, release, check string // comma-separated answers; JSON uses semicolons in place of commas
		steps, err                 string
	}{
		{"", "COMMIT", "", "", "prepare submit commit", "<nil>"},
		{"", "ABORT CONDITION", "", "", "prepare submit rollback", "aborted CONDITION"},
		{"", "ABORT CONFLICT,COMMIT", "", "", "prepare submit rollback prepare submit commit", "<nil>"},
		{"a", "ABORT CONFLICT", "", "", "check prepare submit rollback", "aborted CONFLICT"},
		{"", "400 RUN_REFUSED RETRY rejected,COMMIT", "", "", "prepare submit release rollback prepare submit commit", "<nil>"},
		{"", "drop,429 OVERLOADED RESEND,502,503 NO_LEADER,504,409 OUTCOME_UNKNOWN RESEND,400 WRONG_CLUSTER RESEND rejected,COMMIT", "", "", "prepare" + strings.Repeat(" submit", 8) + " commit", "<nil>"},
		{"", "403 PERMISSION_DENIED FAIL rejected", "ABORT", "", "prepare submit release rollback", "error PERMISSION_DENIED"},
		{"", "403 PERMISSION_DENIED FAIL rejected", "OUTCOME_UNSPECIFIED", "", "prepare submit release", "error PERMISSION_DENIED"},
		{"", "403 PERMISSION_DENIED FAIL rejected", "COMMIT", "", "prepare submit release commit submit", "<nil>"},
		{"", "503 PARTICIPANT_UNAVAILABLE FAIL", "ABORT", "", "prepare submit release rollback", "error PARTICIPANT_UNAVAILABLE"},
		{"", "429 OVERLOADED RESEND,403 PERMISSION_DENIED FAIL rejected", "500", "", "prepare submit submit release", "unknown outcome PERMISSION_DENIED"},
		{"", "500 INTERNAL", "ABORT", "", "prepare submit release rollback", "error INTERNAL"},
		{"", "500 INTERNAL", "500", "", "prepare submit release", "unknown outcome INTERNAL"},
		{"", "403", "500", "", "prepare submit release", "unknown outcome"},
		{"", "503 NEW_REASON NEW_ACTION", "ABORT", "", "prepare submit release rollback", "error NEW_REASON"},
		{"", "307", "500", "", "prepare submit release", "unknown outcome"},
		{"", "OUTCOME_UNSPECIFIED", "500", "", "prepare submit release", "unknown outcome"},
		{"", "409 MAY_HAVE_COMMITTED", "OUTCOME_UNSPECIFIED", "", "prepare submit release", "unknown outcome MAY_HAVE_COMMITTED"},
		{"", "400 EXPIRED RETRY rejected,COMMIT", "OUTCOME_UNSPECIFIED", "", "prepare submit release prepare submit commit", "<nil>"},
		{"", "400 WRONG_GENERATION RETRY rejected,COMMIT", "ABORT", "", "prepare submit release rollback prepare submit commit", "<nil>"},
		{"", "drop,400 EXPIRED RETRY rejected", "OUTCOME_UNSPECIFIED", "", "prepare submit submit release", "unknown outcome EXPIRED"},
		{"a", "", "", "COMMIT", "check", "already committed"},
		{"a", "", "", "OUTCOME_UNSPECIFIED,OUTCOME_UNSPECIFIED,ABORT REQUESTED", "check check check", "aborted REQUESTED"},
		{"a", "", "", "409 MAY_HAVE_COMMITTED", "check", "unknown outcome MAY_HAVE_COMMITTED"},
		{"a", "409 ID_REUSED RETRY rejected", "ABORT", "free,COMMIT", "check prepare submit release rollback check", "already committed"},
		{"a", "400 RUN_REFUSED RETRY rejected,COMMIT", "", "", "check prepare submit release rollback check check prepare submit commit", "<nil>"},
		{"a'", "", "", "", "", "error INVALID_ARGUMENT"},
		{"", `{"outcome": "COMMIT"; "heuristic": "HEURISTIC_NONE"}`, "", "", "prepare submit commit", "<nil>"},
		{"", `{"outcome": "COMMIT"; "heuristic": "HEURISTIC_MAYBE_MIXED"}`, "", "", "prepare submit commit", "unknown outcome HEURISTIC_MAYBE_MIXED"},
		{"", `{"outcome": "ABORT"; "reason": {"code": "CONFLICT"}; "heuristic": "HEURISTIC_MIXED"}`, "", "", "prepare submit rollback", "unknown outcome HEURISTIC_MIXED"},
		{"a", "", "", `{"outcome": "COMMIT"; "heuristic": "HEURISTIC_MIXED"}`, "check", "unknown outcome HEURISTIC_MIXED"},
	} {
		t.Run(fmt.Sprint(c.id, " ", c.submit, " ", c.release, " ", c.check), func(t *testing.T) {
			t.Parallel()
			w := newWorld(t)
			for call, answers := range map[string]string{"submit": c.submit, "release": c.release, "check": c.check} {
				if answers != "" {
					w.nodes[0].set(call, strings.Split(strings.NewReplacer(",", "|", ";", ",").Replace(answers), "|")...)
				}
			}
			options := []Option{withRetries}
			if c.id != "" {
				options = append(options, WithID(c.id))
			}
			callbacks := 0
			rollbackCallbacks := 0
			result, err := w.Transaction(background, func(ctx context.Context) error {
				return errors.Join(w.write(ctx), AfterCommit(ctx, func(context.Context) { callbacks++ }), AfterRollback(ctx, func(context.Context) { rollbackCallbacks++ }))
			}, options...)
			equal(t, "steps", short(w.matching(steps)), c.steps)
			equal(t, "a rollback callback", rollbackCallbacks == 1, strings.Contains(c.steps, "rollback") && !strings.Contains(c.err, "HEURISTIC"))
			equal(t, "error", kind(err), c.err)
			equal(t, "committed", result.Committed, err == nil)
			equal(t, "one callback", callbacks == 1, err == nil)
			if e := (*Error)(nil); errors.As(err, &e) {
				equal(t, "id", e.ID, result.ID)
			}
		})
	}
}

func TestCallerHandsOverABranchThatItCannotCommit(t *testing.T) {
	for _, c := range []struct{ state, outcome, second, steps, pending string }{
		{"42704", "committed", "COMMIT", "prepare submit commit", "[]"},
		{"42704", "absent", "COMMIT", "prepare submit commit submit", "[]"},
		{"55000", "prepared", "500", "prepare submit commit submit", "[bank]"},
	} {
		w := newWorld(t)
		w.database.fail("COMMIT PREPARED", postgresError(c.state))
		w.database.decide(c.outcome)
		w.nodes[0].set("submit", "COMMIT", c.second)
		result, err := w.Transaction(background, w.write)
		must(t, err)
		equal(t, "steps", short(w.matching(steps)), c.steps)
		equal(t, "pending", fmt.Sprint(result.Pending), c.pending)
		equal(t, "Submits with receipts of others", strings.Count(w.matching(`"receipts"`), "receipts"), strings.Count(c.steps, "submit")-1)
	}
}

func TestRunWithoutASentTryIsRolledBack(t *testing.T) {
	defer func(d time.Duration) { cluster.ReleaseWait = d }(cluster.ReleaseWait)
	cluster.ReleaseWait = time.Millisecond
	w := newWorld(t)
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	_, err := w.Transaction(ctx, func(ctx context.Context) error {
		w.servers[0].Close()
		w.cluster.CloseIdleConnections()
		go func() {
			eventually(t, "a try has failed", func() bool { return w.matching("PREPARE") != "" && w.database.pool.Stats().InUse == 0 })
			cancel()
		}()
		return w.write(ctx)
	})
	equal(t, "error", kind(err), "error")
	equal(t, "steps", short(w.matching(steps)), "prepare rollback")
}

func TestCancellationAfterTheSubmitDoesNotRollBack(t *testing.T) {
	w := newWorld(t)
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	w.nodes[0].set("release", "OUTCOME_UNSPECIFIED")
	w.nodes[0].on(func(call string, req *http.Request, _ cluster.Submission) {
		if call == "submit" {
			cancel()
			<-req.Context().Done()
		}
	})
	_, err := w.Transaction(ctx, w.write)
	is(t, err, ErrUnknownOutcome)
	is(t, err, context.Canceled)
	equal(t, "steps", short(w.matching(steps)), "prepare submit release")
}

func TestFailedFunction(t *testing.T) {
	own := errors.New("own")
	w := newWorld(t)
	_, err := w.Transaction(background, func(ctx context.Context) error { must(t, w.write(ctx)); return own })
	equal(t, "error", err, own)
	func() {
		defer func() { equal(t, "panic", recover(), any(own)) }()
		_, _ = w.Transaction(background, func(ctx context.Context) error { must(t, w.write(ctx)); panic(own) })
	}()
	_, err = w.Transaction(background, func(ctx context.Context) error {
		_, _ = w.Transaction(ctx, func(ctx context.Context) error { must(t, w.write(ctx)); return own })
		return nil
	})
	is(t, err, ErrRollbackOnly)
	is(t, err, own)
	equal(t, "steps", w.matching(steps+"|ROLLBACK$"), "ROLLBACK | ROLLBACK | ROLLBACK")
}

func TestConflictsAndTimeouts(t *testing.T) {
	w := newWorld(t)
	runs := 0
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	_, err := w.Transaction(ctx, func(ctx context.Context) error {
		if runs++; runs == 3 {
			cancel()
			return ctx.Err()
		}
		w.database.fail("UPDATE", postgresError("55P03"))
		is(t, w.write(ctx), postgresError("55P03"))
		is(t, w.write(ctx), ErrConflict)
		return nil
	}, withRetries)
	is(t, err, ErrConflict)
	is(t, err, context.Canceled)
	equal(t, "runs", runs, 3)
	equal(t, "runs that wait long", w.longWaits(), 1)

	_, err = w.Transaction(background, func(ctx context.Context) error { runs++; <-ctx.Done(); return nil }, WithTimeout(time.Millisecond))
	is(t, err, context.DeadlineExceeded)
	equal(t, "names the option", strings.Contains(fmt.Sprint(err), "WithTimeout"), true)
	equal(t, "runs", runs, 4)
}

var withRetries = WithMaxRetries(10)

// longWaits counts the branches that have begun with a lock timeout of a second or more.
func (w *world) longWaits() int { return strings.Count(w.matching(`, \d{4}, false`), "false") }

func TestTransactionIsNamedAfterItsFunction(t *testing.T) {
	w := newWorld(t)
	deadlocks := func(ctx context.Context) error { return w.write(ctx) }
	innocent := func(ctx context.Context) error { return w.write(ctx) }

	w.database.fail("UPDATE", postgresError("55P03"))
	for i, f := range []func(context.Context) error{deadlocks, deadlocks, innocent} {
		_, err := w.Transaction(background, f, withRetries)
		must(t, err)
		equal(t, "runs that wait long", w.longWaits(), []int{1, 1, 2}[i])
	}
}

func TestSubmitAndGet(t *testing.T) {
	w := newWorld(t)
	n := w.nodes[0]
	branches := []Branch{{"kv", map[string]int{"n": 1}}}
	n.set("submit", `{"outcome": "COMMIT", "pending": ["kv"], "branches": [{"participant": "kv", "result": [7]}, {"participant": "other", "result": null}]}`)
	n.on(func(call string, req *http.Request, _ cluster.Submission) {
		if call != "status" {
			equal(t, "cluster", req.Header.Get("Concordat-Cluster"), "c/t")
			timeout, err := time.ParseDuration(req.Header.Get("Request-Timeout"))
			equal(t, "a timeout below that of the try", err == nil && timeout <= 4500*time.Millisecond, true)
		}
	})
	result, err := w.Submit(background, branches, WithID("a"), WithTimeout(2*time.Second))
	must(t, err)
	equal(t, "result", fmt.Sprintf("%v %v %v %s", result.ID, result.Committed, result.Pending, result.Results), "a true [kv] map[kv:[7]]")
	equal(t, "request", w.matching(`\{.*`), `{"id":"a","since":"1","wait":"COMPLETED","timeout":"2.000s","chosen_id":true,"branches":[{"participant":"kv","payload":{"n":1}}]}`)

	for answers, want := range map[string]string{
		"400 INVALID_ARGUMENT FAIL rejected": "error INVALID_ARGUMENT", "drop,400 EXPIRED RETRY rejected": "unknown outcome EXPIRED", "409 ID_REUSED FAIL rejected": "error ID_REUSED", "ABORT CONDITION": "aborted CONDITION",
	} {
		n.set("submit", strings.Split(answers, ",")...)
		_, err = w.Submit(background, branches, WithID("a"))
		equal(t, answers, kind(err), want)
	}
	equal(t, "message", err != nil && strings.HasPrefix(err.Error(), "concordat: "), true)
	equal(t, "other calls", w.matching("^(release|check)"), "")
	for answer, want := range map[string]string{
		"COMMIT": "<nil>", "ABORT TIMEOUT": "aborted TIMEOUT", "OUTCOME_UNSPECIFIED": "unknown outcome", "404 NOT_FOUND": "not found NOT_FOUND", "404": "error",
	} {
		n.set("get", answer)
		_, err = w.Get(background, "a")
		equal(t, answer, kind(err), want)
	}
	_, err = w.Transaction(background, func(ctx context.Context) error { _, err := w.Submit(ctx, branches); return err })
	equal(t, "Submit inside a run", strings.Contains(fmt.Sprint(err), "AddBranch"), true)
}

func TestGetAfterALostHistoryIsAnUnknownOutcome(t *testing.T) {
	w := newWorld(t)
	w.nodes[0].set("get", "409 MAY_HAVE_COMMITTED FAIL")
	_, err := w.Get(background, "app-1")
	is(t, err, ErrUnknownOutcome)
}

func TestNestedFunctionMayRepeatTheIDOfItsRun(t *testing.T) {
	w := newWorld(t)
	_, err := w.Transaction(background, func(ctx context.Context) error {
		_, err := w.Transaction(ctx, w.write, WithID("app-1"))
		return err
	}, WithID("app-1"))
	must(t, err)
}

func TestGetRefusesAnIDThatWouldChangeItsURL(t *testing.T) {
	w := newWorld(t)
	_, err := w.Get(background, "../cluster")
	mentions(t, err, "../cluster")
	equal(t, "requests", w.matching("get@|status@"), "")
}

func TestClientFindsANode(t *testing.T) {
	w := newWorld(t, leaderless, following, leading, "drop")
	submitted := make(chan struct{})
	once := sync.OnceFunc(func() { close(submitted) })
	w.nodes[1].on(func(string, *http.Request, cluster.Submission) { <-submitted })
	w.nodes[2].on(func(call string, _ *http.Request, _ cluster.Submission) {
		if call == "submit" {
			once()
		}
	})
	w.nodes[2].set("submit", "502")
	_, err := w.Transaction(background, w.write)
	must(t, err)
	equal(t, "tries", strings.Join(slices.Compact(strings.Split(w.matching(`^submit@n\d`), " | ")), " "), "submit@n3 submit@n2")
	bodies := strings.Split(w.matching(`\{"id.*`), " | ")
	equal(t, "the repeated request", bodies[1], bodies[0])
}

func TestNoRunStartsWhileASubmitIsUnanswered(t *testing.T) {
	w := newWorld(t)
	w.nodes[0].set("submit", "504")
	var group sync.WaitGroup
	defer group.Wait()
	start := func() {
		group.Go(func() {
			_, err := w.Transaction(background, w.write)
			is(t, err, nil)
		})
	}
	tries := func(n int) {
		eventually(t, "the Submit is repeated", func() bool { return strings.Count(w.matching("^submit"), "submit") >= n })
	}
	start()
	tries(2)
	equal(t, "connections that the waiting run holds", w.database.pool.Stats().InUse, 0)
	start()
	tries(5)
	equal(t, "runs", w.matching("BEGIN"), "BEGIN")
	w.nodes[0].set("submit", "COMMIT")
}

func TestSlowVoteStopsNoOtherRun(t *testing.T) {
	w := newWorld(t)
	w.nodes[0].set("submit", "504 OUTCOME_UNKNOWN")
	ctx, cancel := context.WithTimeout(background, time.Hour)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_, _ = w.Submit(ctx, []Branch{{"slow", 1}})
	}()
	eventually(t, "the Submit is repeated", func() bool { return strings.Count(w.matching("^submit"), "submit") >= 2 })
	_, err := w.Transaction(background, func(context.Context) error { return nil })
	is(t, err, nil)
	cancel()
	<-ended
}

func TestNoRunStartsWithoutALeader(t *testing.T) {
	w := newWorld(t)
	w.nodes[0].set("status", leaderless, leaderless, leading)
	_, err := w.Transaction(background, w.write)
	must(t, err)
	equal(t, "steps", w.matching("^status|BEGIN"), "status | status | status | BEGIN")
	w.Close()
	_, err = w.Transaction(background, w.write)
	equal(t, "after Close", fmt.Sprint(err), "concordat: the client is closed [client-not-configured]")
}

func TestConnectionsAreKept(t *testing.T) {
	const callers = 64
	defer func(d time.Duration) { cluster.TryTimeout = d }(cluster.TryTimeout)
	cluster.TryTimeout = time.Minute // each Submit waits for all handshakes, and must not be resent
	w := newWorld(t)
	var addresses sync.Map
	var waiting sync.WaitGroup
	w.nodes[0].on(func(call string, req *http.Request, _ cluster.Submission) {
		if addresses.Store(req.RemoteAddr, nil); call == "submit" {
			waiting.Done()
			waiting.Wait()
		}
	})
	for range 3 {
		var group sync.WaitGroup
		group.Add(callers)
		waiting.Add(callers)
		for range callers {
			go func() {
				defer group.Done()
				_, err := w.Transaction(background, w.write)
				is(t, err, nil)
			}()
		}
		group.Wait()
	}
	n := 0
	addresses.Range(func(_, _ any) bool { n++; return true })
	if n >= 2*callers {
		t.Errorf("%d connections for %d callers", n, callers)
	}
}

func TestCredentials(t *testing.T) {
	w := newWorld(t)
	dir := t.TempDir()
	var caller atomic.Value
	w.nodes[0].on(func(_ string, req *http.Request, _ cluster.Submission) {
		name := req.Header.Get("Authorization")
		for _, certificate := range req.TLS.PeerCertificates[:min(1, len(req.TLS.PeerCertificates))] {
			name += certificate.URIs[0].Path
		}
		caller.Store(name)
	})
	get := func(config Config) string {
		c, err := NewClient(config)
		if err == nil {
			defer c.Close()
			if _, err = c.Get(background, "a"); errors.Is(err, ErrNotFound) {
				return caller.Load().(string)
			}
		}
		return err.Error()
	}
	certificate, key := w.ca.issue(t, "client/mounted", "127.0.0.1")
	writeFile(t, dir, "tls.crt", certificate)
	writeFile(t, dir, "tls.key", key)
	ca := writeFile(t, dir, "ca.crt", w.ca.pem())
	file := w.ca.credentials(t, dir, "file")
	nodes := []string{w.servers[0].URL}
	at := func(identity, ip string) []string { return []string{w.ca.serve(t, identity, ip, w.nodes[0]).URL} }
	for want, config := range map[string]Config{
		"/client/file":         {Nodes: nodes, Credentials: file},
		"/client/mounted":      {Nodes: nodes, Credentials: dir},
		"Bearer secret":        {Nodes: nodes, Token: "secret", CA: ca},
		"unknown authority":    {Nodes: nodes, Credentials: newAuthority(t).credentials(t, t.TempDir(), "other")},
		"is not a node":        {Nodes: at("participant/kv", "127.0.0.1"), Credentials: file},
		"valid for 127.0.0.2":  {Nodes: at("node/n1", "127.0.0.2"), Credentials: file},
		"without encryption":   {Nodes: []string{"http://127.0.0.1:1"}, Token: "secret"},
		"is not a URL":         {Nodes: []string{"127.0.0.1:7201"}},
		"CONCORDAT_HTTP_NODES": {},
		"no such file":         {Nodes: nodes, Credentials: dir + "/none"},
		"contains no CA":       {Nodes: nodes, Token: "secret", CA: dir + "/tls.key"},
	} {
		if got := get(config); !strings.Contains(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}

	for _, config := range []Config{{Nodes: nodes, Credentials: "hunter2"}, {Nodes: nodes, CA: "hunter2"}} {
		if got := get(config); !strings.Contains(got, "cannot find") || strings.Contains(got, "hunter2") {
			t.Errorf("a secret in place of a path: %s", got)
		}
	}

	t.Setenv("CONCORDAT_HTTP_NODES", strings.Join(slices.Repeat(nodes, 2), ", "))
	t.Setenv("CONCORDAT_CREDENTIALS", file)
	c, err := NewClient(Config{})
	must(t, err)
	defer c.Close()
	w.ca.credentials(t, dir, "renewed")
	_, err = c.Get(background, "a")
	is(t, err, ErrNotFound)
	equal(t, "caller", caller.Load(), "/client/renewed")
}

// generatedError has a method that some frameworks give their errors.
type generatedError struct{ error }

func (generatedError) ErrorName() string { return "card-stolen" }

func TestReportHasNoNameFromTheApplication(t *testing.T) {
	w := newWorld(t)
	own := generatedError{errors.New("declined [card-stolen]")}
	_, err := w.Transaction(background, func(context.Context) error { return own })
	is(t, err, own)
	equal(t, "the report", w.matching(`APPLICATION_ERROR|card-stolen`)+w.matching("error_name"), "APPLICATION_ERROR")
}
