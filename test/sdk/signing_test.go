package sdk

import (
	"net/http"
	"regexp"
	"strings"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

const foreignKey Key = "foreign-key-0123456789abcdefghijkl"

// withHeader sends a script with these values of the transaction header.
func withHeader(c *C, step Step, values ...string) Result {
	c.Helper()
	return c.Post("/run", http.Header{TransactionHeader: values}, step)
}

// expiringIn returns the unsigned header of a new run.
func expiringIn(c *C, d time.Duration) string {
	return c.UnregisteredRun().UnsignedHeader(time.Now().Add(d))
}

// replaceParameter replaces a parameter of a header, with its semicolon, by text.
func replaceParameter(header, name, text string) string {
	return regexp.MustCompile(";"+name+"=[^;]*").ReplaceAllLiteralString(header, text)
}

var signingCases = []Case{
	{Name: "headers/a malformed or repeated header is refused", Layer: AdapterRule, Run: func(c *C) {
		never := c.Never("the handler runs")
		valid := expiringIn(c, time.Minute)
		refuses := func(values ...string) {
			r := withHeader(c, never, values...)
			c.Check(r.Status == 403 && r.Receipts() == "refused", "%q: %v", values, r.Message)
		}

		_, parameters, _ := strings.Cut(valid, ";")
		for _, name := range []string{
			"id", ":Run45678", "id:", "id:Run4567", "id:Run4567890123456", "..:Run45678", strings.Repeat("i", 49) + ":Run45678",
			"id:Run45678:more", "id:Run-5678", "i'd:Run45678", "id:Run45678')--", `i\d:Run45678`,
		} {
			refuses(FirstKey.SignRequest(name + ";" + parameters))
		}

		for name, values := range map[string][]string{
			"timeout": {"0", "60001", "-1", "1s", "", "9000;timeout=9000"}, "lock-timeout": {"0", "60001", "1)"}, "expires": {"", "NaN"}, "call": {""},
		} {
			refuses(FirstKey.SignRequest(replaceParameter(valid, name, "")))
			for _, value := range values {
				refuses(FirstKey.SignRequest(replaceParameter(valid, name, ";"+name+"="+value)))
			}
		}

		refuses(FirstKey.SignRequest(valid), FirstKey.SignRequest(valid))
	}},
	{Name: "headers/a stranger cannot make a service join", Layer: AdapterRule, Run: func(c *C) {
		never := c.Never("the handler runs")
		header := expiringIn(c, time.Minute)
		withHeader(c, never, foreignKey.SignRequest(header)).Answers(403, "refused").Says(KeysVariable)

		leaked := FirstKey.SignRequest(header)
		for _, forged := range []string{
			"id:Run45678;timeout=60000", header, header + ";sig=", Key("").SignRequest(header),
			"x" + leaked, leaked + ";timeout=60000", leaked[:len(leaked)-2],
			replaceParameter(leaked, "timeout", ";timeout=60000"),
			replaceParameter(leaked, "lock-timeout", ";lock-timeout=60000"),
			replaceParameter(leaked, "expires", ";expires="+text(time.Now().UnixMilli())),
			replaceParameter(leaked, "call", ";call=0123456789abcdef"),
		} {
			withHeader(c, never, forged).Answers(403, "refused")
		}
	}},
	{Name: "headers/a header expires, but clocks may differ", Once: true, Run: func(c *C) {
		for _, d := range []time.Duration{-31 * time.Second, 3 * time.Minute} {
			withHeader(c, c.Never("the handler runs"), FirstKey.SignRequest(expiringIn(c, d))).Answers(403, "refused").Says("clock")
		}

		spy, sent := c.Spy()
		for _, d := range []time.Duration{-5 * time.Second, 89 * time.Second} {
			withHeader(c, spy, FirstKey.SignRequest(expiringIn(c, d))).Answers(200, "none")
		}
		c.Check(sent(1)[0].Timeout <= 25*time.Second, "the request outlasts its header: %v", sent(1))
	}},
	{Name: "headers/a caller's header expires with its run", Once: true, Run: func(c *C) {
		spy, sent := c.Spy()
		begun := time.Now()
		c.Script(patient(spy)).OK()
		c.Check(between(sent(1)[0].Expires.Sub(begun), Timeout-time.Second, Timeout+time.Since(begun)+time.Second), "%v", sent(1))
	}},
	{Name: "headers/unknown parameters are ignored", Once: true, Run: func(c *C) {
		withHeader(c, Op("active"), FirstKey.SignRequest(expiringIn(c, Timeout)+";future=a-b")).OK("true").Answers(200, "none")
		c.Transaction(c.Replies(200, "none;future=a-b;flag")).OK()
		c.Transaction(c.InRun(1, c.Replies(409, "failed conflict of-a-new-kind"))).OK().Ran(2)
	}},
	{Name: "headers/during a rotation a service answers with the caller's key and calls with its first", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewRun()
		run.Key = SecondKey
		spy, _ := c.Spy() // Spy and Run verify the signatures
		run.Call(x.Add(1), spy).OK()
		run.Commit(1)
		x.Is(101)
	}},
	{Name: "headers/without a key an application joins nothing and calls nobody, but uses its databases", Once: true, Run: func(c *C) {
		app := c.StartApp(c.Pools, KeysVariable+"=")
		run := c.UnregisteredRun()
		run.App = app
		for _, run.Key = range []Key{FirstKey, ""} {
			run.Call(c.Never("the handler runs")).Answers(403, "refused").Says(KeysVariable)
		}

		x, y := c.Rows()
		c.Transaction(x.Add(1), app.Call()).Fails("rollback-only", KeysVariable)
		never := Call(c.Listen(func(*Message) *Message { c.Error("a call was sent without a key"); return nil }))
		c.PostTo(app, "/run", nil, Transaction(x.Add(1), Try(never))).Fails("rollback-only", KeysVariable)

		c.PostTo(app, "/run", nil, Transaction(x.Add(1), y.Add(1))).OK()
		x.Is(101)
		y.Is(101)
	}},
	{Name: "headers/a refused call forbids the commit", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		c.Request(c.Row("a").Add(1), Try(Call(c.App.URL+"/refused"))).Fails("rollback-only").Ran(1)
	}},
	{Name: "headers/a foreign server can neither invent receipts nor cause retries", Layer: ProtocolRule, Run: func(c *C) {
		for _, signs := range []bool{false, true} {
			foreign := func(status int, receipts string) Step {
				return Call(c.Listen(func(request *Message) *Message {
					h := c.Sent(request)
					reply := Reply(status)
					value := strings.ReplaceAll(receipts, "RUN", h.ID+":"+h.Run)
					if signs {
						value = foreignKey.SignResponse(request.Header, value)
					}
					reply.Header.Set(ReceiptsHeader, value)
					return reply
				}))
			}

			for _, receipts := range []string{"none", "1 " + c.B.Participants[0] + "=RUN:invented", "failed conflict", "refused"} {
				c.Transaction(foreign(200, receipts)).Fails("missing-receipt").Ran(1)
			}
			c.Transaction(Try(foreign(409, "failed conflict"))).OK("other").Ran(1)
		}
	}},
	{Name: "headers/a proxy cannot remove a receipt", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		proxy := c.Listen(func(request *Message) *Message {
			response := c.Forward(request)
			words := strings.Fields(response.Header.Get(ReceiptsHeader))
			response.Header.Set(ReceiptsHeader, "1 "+words[len(words)-1])
			return response
		})
		c.Transaction(Call(proxy, x.Add(-10), y.Add(10))).Fails("missing-receipt")
	}},
	{Name: "headers/a proxy cannot answer a call with the response to another", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		var cached *Message
		cache := c.Listen(func(request *Message) *Message {
			if cached == nil {
				cached = c.Forward(request)
			}
			return cached
		})
		c.Transaction(Call(cache, x.Read()), Call(cache, x.Add(1))).Fails("missing-receipt").Yields("100")
	}},
}
