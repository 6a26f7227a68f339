package harness

import (
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// Run is a run whose caller is the suite, so that a case sees a service's headers and decides when to commit.
type Run struct {
	ID, Run           string
	Timeout, LockWait time.Duration
	// Waits is the wait policy: "long", "limited" or "short".
	Waits string
	// Key signs the requests, and must have signed the responses.
	Key Key
	// App is the service that the run calls.
	App *App
	// Tickets are sent with each call, by the name of their service. They are nil unless the run is holding.
	Tickets map[string]string
	// Serializable asks for a transaction that is serializable across databases.
	Serializable bool

	c        *C
	since    string
	began    time.Time
	mu       sync.Mutex // guards what follows
	Receipts []string
	Ended    bool
}

// NewRun begins a run. Unless the case ends it, it is released after the case's rows have been checked.
func (c *C) NewRun() *Run {
	c.Helper()
	status := c.ToNode(&Message{Method: "GET", Path: "/v1/cluster"})
	if status == nil {
		c.Fatal("the node does not answer")
	}
	r := c.UnregisteredRun()
	r.since = status.Field("index")
	c.mu.Lock()
	defer c.mu.Unlock()
	c.runs = append(c.runs, r)
	return r
}

// NewHoldingRun begins a run that asks services to hold. Its calls must not overlap.
func (c *C) NewHoldingRun() *Run {
	c.Helper()
	r := c.NewRun()
	r.Tickets = map[string]string{}
	return r
}

// NewSerializableRun begins a run that is serializable across databases.
func (c *C) NewSerializableRun() *Run {
	c.Helper()
	r := c.NewRun()
	r.Serializable = true
	return r
}

// UnregisteredRun returns a run that is never submitted or released. It is for requests that prepare nothing.
func (c *C) UnregisteredRun() *Run {
	return &Run{ID: Unique(IDPrefix), Run: "Run45678", Timeout: Timeout, LockWait: Timeout, Waits: "long", Key: FirstKey, App: c.App, c: c, began: time.Now()}
}

// Serve calls the application in a new run.
func (c *C) Serve(steps ...Step) Result {
	c.Helper()
	return c.NewRun().Call(steps...)
}

// With sets the parameters of the header.
func (r *Run) With(timeout, lockWait time.Duration) *Run {
	r.Timeout = timeout
	r.LockWait = lockWait
	return r
}

// WithWaits sets the wait policy and the lock wait.
func (r *Run) WithWaits(policy string, lockWait time.Duration) *Run {
	r.Waits = policy
	r.LockWait = lockWait
	return r
}

// Header returns the signed header of a new POST.
func (r *Run) Header() http.Header { return r.HeaderFor(http.MethodPost) }

// HeaderFor is Header for any method.
func (r *Run) HeaderFor(method string) http.Header { return r.HeaderWith(method, "") }

// HeaderWith adds parameters, each after a semicolon.
func (r *Run) HeaderWith(method, parameters string) http.Header {
	if r.Tickets != nil {
		parameters = ";hold=" + strings.Join(slices.Sorted(maps.Values(r.Tickets)), "+") + parameters
	}
	if r.Serializable {
		parameters = ";serializable" + parameters
	}
	return http.Header{TransactionHeader: {r.Key.SignRequestFor(method, r.UnsignedHeader(time.Now().Add(r.Timeout))+parameters)}}
}

func (r *Run) UnsignedHeader(expires time.Time) string {
	return fmt.Sprintf("%s:%s;timeout=%d;lock-timeout=%d;expires=%d;waits=%s;began=%d;call=%s",
		r.ID, r.Run, r.Timeout.Milliseconds(), r.LockWait.Milliseconds(), expires.UnixMilli(), r.Waits, r.began.UnixMilli(), rand.Text()[:16])
}

// Call calls the route /run, or in a serializable run the route that declares that level.
func (r *Run) Call(steps ...Step) Result {
	r.c.Helper()
	if r.Serializable {
		return r.Post("/serializable", steps...)
	}
	return r.Post("/run", steps...)
}

// Post calls a route, verifies the response and keeps the receipts and tickets.
func (r *Run) Post(path string, steps ...Step) Result {
	r.c.Helper()
	header := r.Header()
	return r.Receive(header, r.c.PostTo(r.App, path, header, steps...))
}

// End ends the service's hold with "prepare" or "drop".
func (r *Run) End(how string) Result {
	r.c.Helper()
	header := r.HeaderWith(http.MethodOptions, ";end="+how)
	response, err := Send(r.c.Ctx, PlainClient, r.App.URL, &Message{Method: "OPTIONS", Path: "/run", Header: header})
	r.c.Must(err)
	return r.Receive(header, Result{Response{Message: response}, r.c})
}

var ticketForm = regexp.MustCompile(`^([A-Za-z0-9._-]{1,64})@([A-Za-z0-9]{16}\.[A-Za-z0-9]{16}|done)$`)

func (r *Run) Receive(header http.Header, result Result) Result {
	r.c.Helper()
	if got := result.Header.Get(ReceiptsHeader); got != "" && result.Receipts() != "refused" {
		r.c.Check(got == r.Key.SignResponse(header, Unsigned(got)), "wrong signature: %v", result.Message)
	}

	if result.HasParameter("hold") {
		for ticket := range strings.SplitSeq(result.Parameter("hold"), "+") {
			m := ticketForm.FindStringSubmatch(ticket)
			if m == nil || r.Tickets == nil {
				r.c.Fatalf("a malformed or unwanted ticket: %v", result.Message)
			}
			r.Tickets[m[1]] = ticket
		}
	}

	words := strings.Split(result.Receipts(), " ")
	if n, err := strconv.Atoi(words[0]); err == nil {
		r.c.Check(n > 0 && n == len(words)-1, "wrong count: %v", result.Message)
		r.mu.Lock()
		defer r.mu.Unlock()
		r.Receipts = append(r.Receipts, words[1:]...)
	}
	return result
}

// Prepared returns the number of the run's prepared branches.
func (r *Run) Prepared() int { return r.c.Prepared(r.ID) }

// Prepared returns the number of prepared branches of an id.
func (c *C) Prepared(id string) (n int) {
	for _, name := range c.A.Prepared(c) {
		if strings.HasPrefix(name, id+":") {
			n++
		}
	}
	return n
}

// Commit asserts the number of receipts, and commits them.
func (r *Run) Commit(receipts int) {
	r.c.Helper()
	if len(r.Receipts) != receipts {
		r.c.Fatalf("want %d receipts, got %q", receipts, r.Receipts)
	}
	r.Ended = true
	body := JSON(map[string]any{"id": r.ID, "run": r.Run, "since": r.since, "wait": "COMPLETED", "receipts": r.Receipts})
	if response := r.c.ToNode(&Message{Method: "POST", Path: "/v1/transactions", Body: body}); response == nil || response.Field("outcome") != "COMMIT" {
		r.c.Fatalf("Submit: %v", response)
	}
}

// Release gives up the run.
func (r *Run) Release() { r.release(r.c.Ctx) }

func (r *Run) release(ctx context.Context) {
	if !r.Ended {
		r.Ended = true
		body := map[string]any{"run": r.Run, "since": r.since, "receipts": append([]string{}, r.Receipts...)}
		if r.Tickets != nil {
			body["held"] = true
		}
		response, err := Send(ctx, r.c.System.HTTP, r.c.System.URLs()[0], &Message{Method: "POST", Path: "/v1/transactions/" + r.ID + ":release", Body: JSON(body)})
		r.c.Check(err == nil && response.Status == http.StatusOK, "Release: %v, %v", response, err)
	}
}

// ToNode sends a request to a node. It returns nil if there is no response.
func (c *C) ToNode(request *Message) *Message {
	response, err := Send(c.Ctx, c.System.HTTP, c.System.URLs()[0], request)
	if err != nil {
		return nil
	}
	return response
}

// Sent is a transaction header that a library has sent. It is empty if the call had none.
type Sent struct {
	ID, Run           string
	Timeout, LockWait time.Duration
	Expires, Began    time.Time
	Waits, Call       string
}

var transactionHeader = regexp.MustCompile(`^([A-Za-z0-9._-]{1,48}):([A-Za-z0-9]{8,15});timeout=([1-9]\d*);lock-timeout=([1-9]\d*)` +
	`;expires=([1-9]\d*);waits=(long|limited|short);began=([1-9]\d*);call=([A-Za-z0-9]{16})(?:;serializable|;hold=[^;]*|;end=\w+)*;sig=[0-9a-f]{64}$`)

// Sent asserts that a request has at most one transaction header, which is valid, and returns it.
func (c *C) Sent(request *Message) Sent {
	values := request.Header.Values(TransactionHeader)
	m := transactionHeader.FindStringSubmatch(strings.Join(values, ","))
	if m == nil {
		c.Check(len(values) == 0, "malformed header: %q", values)
		return Sent{}
	}
	timeout, _ := time.ParseDuration(m[3] + "ms")
	lockWait, _ := time.ParseDuration(m[4] + "ms")
	c.Check(max(timeout, lockWait) <= time.Minute, "more than 60 s: %q", values)
	c.Check(m[0] == FirstKey.SignRequestFor(request.Method, Unsigned(m[0])), "not signed with the first key: %q", values)
	expires, _ := strconv.ParseInt(m[5], 10, 64)
	began, _ := strconv.ParseInt(m[7], 10, 64)
	return Sent{ID: m[1], Run: m[2], Timeout: timeout, LockWait: lockWait, Expires: time.UnixMilli(expires), Waits: m[6], Began: time.UnixMilli(began), Call: m[8]}
}

// Spy returns a call of a service that has nothing to commit, and a function that returns the headers of the first n calls.
func (c *C) Spy() (call Step, sent func(n int) []Sent) {
	var mu sync.Mutex
	var all []Sent
	call = Call(c.Listen(func(request *Message) *Message {
		mu.Lock()
		defer mu.Unlock()
		all = append(all, c.Sent(request))
		return Reply(http.StatusOK, "none")
	}))
	return call, func(n int) []Sent {
		c.Helper()
		mu.Lock()
		defer mu.Unlock()
		if len(all) < n {
			c.Fatalf("want %d calls, got %v", n, all)
		}
		return all[:n]
	}
}
