package sdk

import (
	"math"
	"net/http"
	"regexp"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// behindErrorPages returns the URL of a route of the application, behind a gateway that replaces the body of every error.
func behindErrorPages(c *C, path string) string {
	return c.Listen(func(request *Message) *Message {
		response := c.ForwardTo(c.App, &Message{Method: request.Method, Path: path, Header: request.Header, Body: request.Body})
		if response != nil && response.Status >= http.StatusBadRequest {
			response.Body = []byte(`{"results": [], "title": "Something went wrong"}`)
		}
		return response
	})
}

var notPrintable = regexp.MustCompile(`[^\n -~]`)

// logged returns the lines of the application's log about a transaction, except those of stack traces.
func logged(app *App, id string) (lines []string) {
	about := regexp.MustCompile(`transaction ` + id + `\b`)
	for line := range strings.Lines(app.Tail(math.MaxInt32)) {
		if about.MatchString(line) && !inStackTrace.MatchString(line) {
			lines = append(lines, line)
		}
	}
	return lines
}

var inStackTrace = regexp.MustCompile(`^(\s|Caused by: |[\w.$]+(Error|Exception)[\w$]*: )`)

var reasonCases = []Case{
	{Name: "L2/a service logs once why it has replaced a response, unless that is a conflict", Layer: AdapterRule, Run: func(c *C) {
		succeeds, conflicts := c.NewRun(), c.NewRun()
		succeeds.Call(c.Row("a").Read()).OK("100")
		conflicts.Call(Try(c.Replies(409, "failed conflict deadlock"))).Answers(409, "failed conflict deadlock")

		fails := c.NewRun()
		fails.Call(c.Row("a").Add(1), Try(c.Replies(500, "failed rollback-only;error=cannot-prepare"))).Answers(500, "failed rollback-only")
		c.Eventually("the failure is logged", func() bool { return len(logged(c.App, fails.ID)) > 0 })

		lines := logged(c.App, fails.ID)
		c.Check(len(lines) == 1 && strings.Contains(lines[0], "[cannot-prepare]"), "the log has %q", lines)
		lines = append(logged(c.App, succeeds.ID), logged(c.App, conflicts.ID)...)
		c.Check(len(lines) == 0, "the log has %q", lines)
	}},
	{Name: "headers/the caller's error has the reason, whatever the body", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		c.Request(Call(behindErrorPages(c, "/refused"))).Fails("rollback-only", "route")

		// The handler hides the error, or lets it end the request.
		noLibrary := Call(c.Listen(func(*Message) *Message { return Reply(200) }) + "/no-library")
		for _, step := range []Step{Try(noLibrary), noLibrary} {
			c.Request(Call(behindErrorPages(c, "/run"), step)).Fails("missing-receipt", "/no-library")
		}
	}},
	{Name: "headers/a service does not redirect a client that could follow unseen", Layer: AdapterRule, Run: func(c *C) {
		call := func(status int) Result {
			run := c.NewRun()
			header := run.HeaderWith(http.MethodPost, ";no-redirect")
			return run.Receive(header, c.Post("/run", header, c.Row("a").Add(1), Fail(status)))
		}

		for _, status := range []int{301, 302, 303, 307, 308} {
			call(status).Answers(500, "failed rollback-only").Says("redirect")
		}
		call(http.StatusNotFound).Answers(404, "none")
	}},
	{Name: "headers/the reason of a conflict reaches the caller through other services", Layer: ProtocolRule, Run: func(c *C) {
		exhausted := c.Replies(409, lockTimedOut+";reason=max holds: 100%25 in use%2C so wait%3B then retry %253B")
		c.Script(Transaction(Try(Call(behindErrorPages(c, "/run"), exhausted))).With("max_retries", 0)).
			Fails("conflict", "max holds: 100% in use, so wait; then retry %3B")
	}},
	{Name: "headers/a service can put only a short line into its caller's error", Layer: ProtocolRule, Run: func(c *C) {
		long := strings.Repeat("x", 1500)
		forged := func(header, body string) Step {
			return Call(c.Listen(func(*Message) *Message {
				return &Message{Status: http.StatusForbidden, Header: http.Header{ReceiptsHeader: {header}}, Body: []byte(body)}
			}))
		}

		for _, call := range []Step{
			forged("refused;reason=begin\tend %0A%1B"+long, ""),
			forged("refused", "begin\r\n\x1b\u202eend "+long),
			c.Replies(500, "failed rollback-only;reason=begin end %0A%1B"+long),
		} {
			message := c.Transaction(Try(call)).Fails("rollback-only", "begin end").Error.Message
			c.Check(!notPrintable.MatchString(message) && !strings.Contains(message, long[:1000]), "the error is %q", message)
		}

		// A service must not pass on more than that, or a proxy would reject its response.
		r := c.Serve(Try(forged("refused", long))).Answers(500, "failed rollback-only")
		c.Check(len(r.Header.Get(ReceiptsHeader)) < 1200, "the header is too long: %v", r.Message)
	}},
}
