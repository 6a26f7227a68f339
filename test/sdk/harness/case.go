package harness

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

var (
	// Free must stay well below Timeout.
	Free = flag.Duration("free", 15*time.Second, "how soon the locks of a run must be free after its end (1s needs an idle machine)")
	// Short is for the cases that wait until it has passed.
	Short = flag.Duration("short-timeout", 4*time.Second, "a timeout or deadline that is long enough for a few statements and calls")
)

// Case is a case of the suite. It runs beside others, on rows of its own.
type Case struct {
	// Name is "GROUP/what must happen".
	Name string
	// Layer says what the case's result depends on, and so where it runs without -all.
	Layer Layer
	// On limits the case to some engines.
	On []Engine
	// Only limits the case to the variants whose names match this pattern, as for path.Match.
	Only string
	// BothRoles runs the case twice: C.Request is first a caller's function, then a service's handler.
	BothRoles bool
	// Once is for a rule of the protocol that is not worth repeating in every combination. It implies ProtocolRule,
	// and even with -all the case runs only once for each main variant.
	Once bool
	// Alone is for a case that exhausts the pools, or makes hundreds of requests in one run. No other case uses the application meanwhile.
	Alone bool
	// Declares is for a case that declares settings in the database a, which it must not do with -listing b.
	Declares bool
	// SharesReads is for a case whose reads in the database b must share a savepoint, which they do not with -listing b.
	SharesReads bool
	// Thorough is for a case that costs too much for 'make check'. It runs only with -all.
	Thorough bool
	Run      func(c *C)
}

// Layer is the part of a library that a case tests. The zero value is for a case that may depend on both the adapter
// and the database: it runs wherever an AdapterRule or a DatabaseRule would.
type Layer int

const (
	// ProtocolRule depends on neither the variant nor the database. It runs once for each language.
	ProtocolRule Layer = iota + 1
	// DatabaseRule depends on the database's SQL, locks or errors. It runs once for each language and database.
	DatabaseRule
	// AdapterRule depends on the ORM, the web framework or the HTTP client. It runs once for each main variant.
	AdapterRule
)

// Target is what a case runs against.
type Target struct {
	System            *System
	App               *App
	Language, Variant string
	Engine            Engine
	Pools             Pools
	// A is the database of the pools "a" and "strict", which are different participants. B is that of "b".
	A, B *Database

	strict sync.Mutex

	Owner   T // the test whose end stops the peers
	peersMu sync.Mutex
	Peers   map[string]*App
}

// T is what a case reports to.
type T = testing.TB

// C is a running case.
type C struct {
	T
	*Target
	// InService is the role of Request.
	InService bool

	Ctx   context.Context
	Timer *time.Timer // cancels ctx
	mu    sync.Mutex  // guards what follows
	rows  []*Row
	runs  []*Run
	AtEnd []func()
}

const CaseTimeout = 2 * cluster.Patience

// Run runs a case. Afterwards, each of its rows must be unlocked and have the balance that the case has last asserted.
func (target *Target) Run(t T, k Case, inService bool) {
	ctx, cancel := context.WithCancelCause(t.Context())
	defer cancel(nil)
	timeout := time.AfterFunc(CaseTimeout, func() { cancel(context.DeadlineExceeded) })
	defer timeout.Stop()

	c := &C{T: t, Target: target, InService: inService, Ctx: ctx, Timer: timeout}
	t.Cleanup(func() {
		for _, r := range c.runs {
			r.release(context.Background())
		}
	})
	if k.Run(c); t.Failed() {
		return
	}
	for _, check := range c.AtEnd {
		check()
	}
	for _, r := range c.rows {
		r.Unlocked()
		r.Is(r.Expected)
	}
}

// Context ends with the case, or when the case has taken too long.
func (c *C) Context() context.Context { return c.Ctx }

// Must ends the case after an error.
func (c *C) Must(err error) {
	c.Helper()
	must(c, err)
}

// Check fails the case unless ok.
func (c *C) Check(ok bool, format string, args ...any) {
	c.Helper()
	if !ok {
		c.Errorf(format, args...)
	}
}

// Eventually waits for a condition.
func (c *C) Eventually(what string, ok func() bool) {
	c.Helper()
	eventually.True(c, what, ok)
}

// Dialect returns one of two texts, by the engine.
func (target *Target) Dialect(postgres, mySQL string) string {
	if target.Engine.IsPostgres() {
		return postgres
	}
	return mySQL
}

var Serial atomic.Int64

// Unique returns a new name that starts with prefix.
func Unique(prefix string) string { return fmt.Sprint(prefix, Serial.Add(1)) }

// UseStrict reserves the pool "strict", which has one connection, until the case ends.
func (c *C) UseStrict() {
	c.strict.Lock()
	c.Cleanup(c.strict.Unlock)
}

// SetSession changes the one session of the strict pool until the case ends.
func SetSession(c *C, set, reset string) {
	c.UseStrict()
	c.Script(Outside(Exec("strict", set))).OK()
	c.Cleanup(func() {
		r, err := c.App.Post(context.Background(), "/run", nil, Outside(Exec("strict", reset)))
		c.Check(err == nil && r.Status == 200, "%s: %v, %v", reset, r.Message, err)
	})
}

// SuspendTimeout keeps the wait for a process from counting against the case.
func (c *C) SuspendTimeout() (restart func()) {
	c.Timer.Stop()
	return func() { c.Timer.Reset(CaseTimeout) }
}

// StartApp starts another process of the application.
func (c *C) StartApp(pools Pools, env ...string) *App {
	defer c.SuspendTimeout()()
	return c.System.StartApp(c, c.Language, c.Variant, pools, env...)
}

// Peer returns another process of the application. Some take long to start, so the cases of a target share it if they
// pass the same arguments. A case that stops it must run Alone.
func (c *C) Peer(pools Pools, env ...string) *App {
	defer c.SuspendTimeout()()
	c.peersMu.Lock()
	defer c.peersMu.Unlock()

	key := fmt.Sprint(pools, env)
	if app := c.Peers[key]; app == nil || !app.Running() {
		c.Peers[key] = c.System.StartApp(c.Owner, c.Language, c.Variant, pools, env...)
	}
	return c.Peers[key]
}

// Post sends a script to a route.
func (c *C) Post(path string, header http.Header, steps ...Step) Result {
	c.Helper()
	return c.PostTo(c.App, path, header, steps...)
}

// PostTo is Post for another process of the application.
func (c *C) PostTo(app *App, path string, header http.Header, steps ...Step) Result {
	c.Helper()
	r, err := app.Post(c.Ctx, path, header, steps...)
	c.Must(err)
	return Result{r, c}
}

// Script runs steps without a transaction header.
func (c *C) Script(steps ...Step) Result {
	c.Helper()
	return c.Post("/run", nil, steps...)
}

// Transaction runs steps as a caller's function.
func (c *C) Transaction(steps ...Step) Result {
	c.Helper()
	return c.Script(Transaction(steps...))
}

// Holding is Transaction with the option hold.
func (c *C) Holding(steps ...Step) Result {
	c.Helper()
	return c.Script(Holding(steps...))
}

// Request runs steps as the only work of a transaction: in the caller or in a service.
func (c *C) Request(steps ...Step) Result {
	c.Helper()
	return c.Transaction(c.InRole(steps...)...)
}

// InRole returns the steps of a caller whose only work is to run steps, itself or in a service.
func (c *C) InRole(steps ...Step) []Step {
	if c.InService {
		return []Step{c.Call(steps...)}
	}
	return steps
}

// Call returns a step with which the application calls itself.
func (c *C) Call(steps ...Step) Step { return c.App.Call(steps...) }

// CallSerializable is Call for the route that declares SERIALIZABLE. No other joins a serializable transaction.
func (c *C) CallSerializable(steps ...Step) Step { return Call(c.App.URL+"/serializable", steps...) }

// Go runs f concurrently. The case does not end before f has returned.
func (c *C) Go(f func()) (wait func()) {
	var wg sync.WaitGroup
	wg.Go(f)
	c.Cleanup(wg.Wait)
	return wg.Wait
}

// Concurrently calls f with 0 to n-1, all at once.
func Concurrently(n int, f func(i int)) {
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { f(i) })
	}
	wg.Wait()
}

// Result is a response with assertions.
type Result struct {
	Response
	C *C
}

// Any matches every result.
const Any = "*"

// Yields asserts the last results. Those before may come from a run that has lost a conflict.
func (r Result) Yields(want ...string) Result {
	r.C.Helper()
	got := r.Results[max(0, len(r.Results)-len(want)):]
	r.C.Check(slices.EqualFunc(got, want, func(got, want string) bool { return want == Any || got == want }), "want the results %q, got %v", want, r.Message)
	return r
}

// OK asserts that the script has succeeded, and its last results.
func (r Result) OK(results ...string) Result {
	r.C.Helper()
	if r.Status != http.StatusOK || r.Error.Kind != "" {
		r.C.Fatalf("want success, got %v", r.Message)
	}
	return r.Yields(results...)
}

// Fails asserts the kind of the error, which may be Any, and words of its message in any case. An error of the library
// must also have a name, unless it reports an invalid argument.
func (r Result) Fails(kind string, words ...string) Result {
	r.C.Helper()
	if r.Error.Kind == "" || kind != Any && r.Error.Kind != kind {
		r.C.Fatalf("want an error of kind %s, got %v", kind, r.Message)
	}
	if r.Error.Kind != "other" && r.Error.Code != "INVALID_ARGUMENT" {
		r.C.Check(r.Error.Name != "" && strings.Contains(r.Error.Message, " ["+r.Error.Name+"]"), "the error has the name %q and the message: %s", r.Error.Name, r.Error.Message)
	}
	for _, word := range words {
		r.C.Check(strings.Contains(strings.ToLower(r.Error.Message), strings.ToLower(word)), "the error does not say %q: %s", word, r.Error.Message)
	}
	return r
}

// FailsWith is like Fails, and also asserts the name of the error.
func (r Result) FailsWith(kind, name string, words ...string) Result {
	r.C.Helper()
	r.Fails(kind, words...)
	r.C.Check(r.Error.Name == name, "the error has the name %q, want %q: %s", r.Error.Name, name, r.Error.Message)
	return r
}

// Ran asserts the number of runs.
func (r Result) Ran(runs int) Result {
	r.C.Helper()
	r.C.Check(r.Runs == runs, "want %d runs, got %v", runs, r.Message)
	return r
}

// Phases asserts that the library's result says that the transaction has committed in one phase, or in two.
func (r Result) Phases(n int) Result {
	r.C.Helper()
	r.C.Check(r.OnePhase == (n == 1), "want a commit in %d phases, got %v", n, r.Message)
	return r
}

// Answers asserts the status and the only header with receipts.
func (r Result) Answers(status int, receipts string) Result {
	r.C.Helper()
	r.C.Check(r.Status == status && len(r.Header.Values(ReceiptsHeader)) == 1 && r.Receipts() == receipts, "want status %d and receipts %q, got %v", status, receipts, r.Message)
	return r
}

// Says asserts words of the body in any case. It is for a response that the library has replaced.
func (r Result) Says(words ...string) Result {
	r.C.Helper()
	for _, word := range words {
		r.C.Check(strings.Contains(strings.ToLower(string(r.Body)), strings.ToLower(word)), "the response does not say %q: %v", word, r.Message)
	}
	return r
}

// Listen serves h until the case ends, and returns its URL.
func (c *C) Listen(h Handler) string { return c.ListenTLS(h, nil).URL }

func (c *C) ListenTLS(h Handler, config *tls.Config) *httptest.Server { return c.ServeTLS(h, config) }

var usedURLs sync.Map

// ServeTLS starts a server at a URL that no case has had before: an application keeps its clients, and repeats a Release in the background.
func (c *C) ServeTLS(h http.Handler, config *tls.Config) *httptest.Server {
	for {
		server := httptest.NewUnstartedServer(h)
		c.Cleanup(server.Close)
		if _, used := usedURLs.LoadOrStore(server.Listener.Addr().String(), true); used {
			continue
		}
		server.Config.ErrorLog = log.New(io.Discard, "", 0) // of failed handshakes
		if server.TLS = config; config == nil {
			server.Start()
		} else {
			server.StartTLS()
		}
		return server
	}
}

// Forward sends a request to the application's route /run. It returns nil if there is no response.
func (c *C) Forward(request *Message) *Message {
	return c.ForwardTo(c.App, &Message{Method: request.Method, Path: "/run", Header: request.Header, Body: request.Body})
}

// ForwardTo sends a request unchanged to a process. It returns nil if there is no response.
func (c *C) ForwardTo(app *App, request *Message) *Message {
	response, err := Send(c.Ctx, PlainClient, app.URL, request)
	if err != nil {
		return nil
	}
	return response
}

// Reply returns the response of a service, with one signed header for each value of receipts.
func Reply(status int, receipts ...string) *Message {
	return &Message{Status: status, Header: http.Header{}, Body: []byte(`{"results": []}`), toSign: receipts}
}

// Replies returns a call of a service that always gives this Reply.
func (c *C) Replies(status int, receipts ...string) Step {
	return Call(c.Listen(func(*Message) *Message { return Reply(status, receipts...) }))
}

// Ask returns a step that waits for f and then runs the steps that f returns. n counts from 1.
func (c *C) Ask(f func(n int, soFar Report) []Step) Step {
	var n atomic.Int64
	return Op("ask").With("url", c.Listen(func(request *Message) *Message {
		var soFar Report
		c.Check(json.Unmarshal(request.Body, &soFar) == nil, "ask has sent %s", request.Body)
		return &Message{Status: http.StatusOK, Body: ScriptBody(f(int(n.Add(1)), soFar))}
	}))
}

// Then returns a step that calls f. The case fails unless the step runs.
func (c *C) Then(f func()) Step {
	var reached atomic.Bool
	c.mu.Lock()
	defer c.mu.Unlock()
	c.AtEnd = append(c.AtEnd, func() { c.Check(reached.Load(), "the script has not reached a step that it should") })
	return c.Ask(func(int, Report) []Step { reached.Store(true); f(); return nil })
}

// InRun returns a step that runs steps only when it is reached for the nth time.
func (c *C) InRun(nth int, steps ...Step) Step {
	return c.Ask(func(n int, _ Report) []Step {
		if n != nth {
			return nil
		}
		return steps
	})
}

// Never returns a step that fails the case.
func (c *C) Never(what string) Step {
	return c.Ask(func(int, Report) []Step { c.Errorf("this must not happen: %s", what); return nil })
}

// Event is something that one part of a case waits for.
type Event struct {
	c    *C
	what string
	once sync.Once
	done chan struct{}
}

func (c *C) Event(what string) *Event { return &Event{c: c, what: what, done: make(chan struct{})} }

func (e *Event) Set() { e.once.Do(func() { close(e.done) }) }

func (e *Event) IsSet() bool {
	select {
	case <-e.done:
		return true
	default:
		return false
	}
}

// Wait also returns when the case ends.
func (e *Event) Wait() {
	select {
	case <-e.done:
	case <-e.c.Ctx.Done():
		e.c.Check(e.c.Ctx.Err() != context.DeadlineExceeded, "timed out waiting until %s", e.what)
	}
}

func WaitsForDecision(c *C, work Step, register func(callback Step) Step) {
	run := c.NewRun()
	ran := c.Event("the callback has run")
	run.Call(work, register(c.Then(ran.Set))).OK()
	Linger()
	c.Check(!ran.IsSet(), "the callback has run before the decision")
	run.Commit(1)
	ran.Wait()
}

// Linger gives a library the time to do what it must not do. On a busy machine a case may miss that, but it does not fail.
func Linger() {
	time.Sleep(200 * time.Millisecond) // paces: no condition can show that something never happens
}
