package sdk

import (
	"fmt"
	"strings"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// refusalCases check that a Submit which the cluster refuses does not end in an unknown outcome without need.
var refusalCases = []Case{
	{Name: "cluster/payloads that a node would refuse as too large are not sent", Once: true, Run: func(c *C) {
		// The cluster checks the size before the participant, so a payload that is small enough fails for its name.
		sized := func(n, bytes int) (payloads []Step) {
			for i := range n {
				payloads = append(payloads, Payload(fmt.Sprint("absent-", i), `"`+strings.Repeat("x", bytes-2)+`"`))
			}
			return payloads
		}
		p := proxy(c, nil)
		for _, refused := range []struct {
			step  Step
			words string
		}{
			{Op("submit", sized(1, 65537)...), "branches[0].payload: expected at most 65536 bytes, got 65537 bytes"},
			{Op("submit", Payload(kv, `"`+strings.Repeat("é", 32768)+`"`)), "expected at most 65536 bytes"},
			{Op("submit", sized(5, 52429)...), "expected payloads of at most 262144 bytes together, got 262145 bytes"},
			{Transaction(c.Row("a").Add(1), sized(1, 65537)[0]), "expected at most 65536 bytes"},
		} {
			r := c.Script(p.with(refused.step)).FailsWith("cluster", "cluster-error", refused.words)
			c.Check(r.Error.Code == "INVALID_ARGUMENT" && len(p.sent(submit)) == 0, "after %d Submits: %v", len(p.sent(submit)), r.Message)
		}

		r := c.Script(p.with(Op("submit", sized(4, 65536)...))).Fails("cluster", "absent-0")
		c.Check(r.Error.Code != "INVALID_ARGUMENT" && len(p.sent(submit)) > 0, "payloads at both limits: %v", r.Message)
	}},
	{Name: "cluster/a refused run waits for a slow Release, which alone proves that no earlier try has committed", Once: true, Run: func(c *C) {
		refused := func(released func(request *Message) *Message) Result {
			p := proxy(c, on{
				submit: func(n int, request *Message) *Message {
					if n == 1 {
						refuseRun(c, request)
						return nil
					}
					return c.ToNode(request)
				},
				release: first(c, released),
			})
			return c.Script(p.with(WithoutRetries(c.Row("a").Add(1))))
		}

		refused(func(request *Message) *Message {
			time.Sleep(1200 * time.Millisecond) // paces: longer than the usual wait, as while a new leader checks its log
			return c.ToNode(request)
		}).Fails("conflict", "RUN_REFUSED")
		refused(func(*Message) *Message { return Reply(200) }).Fails("unknown-outcome")
	}},
}
