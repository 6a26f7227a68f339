package sdk

import (
	"fmt"
	"math"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A streamRead returns a step that asks to stream the rows of a query in the pool "a", which the library must buffer.
type streamRead func(query string) Step

// bufferingCase checks that a library says once that it has buffered a large result, and says nothing about a small one.
func bufferingCase(group, only string, on []Engine, read streamRead) Case {
	return Case{Name: group + "/a large stream that is buffered is logged once", Only: only, On: on, Run: func(c *C) {
		app := c.StartApp(c.Pools) // no other case may use up the warning
		const digits = "(SELECT 0 AS d UNION SELECT 1 UNION SELECT 2 UNION SELECT 3 UNION SELECT 4 UNION SELECT 5)"
		stream := func(rows int) {
			query := fmt.Sprintf("SELECT a.d FROM %[1]s a, %[1]s b, %[1]s c, %[1]s e LIMIT %d", digits, rows)
			c.PostTo(app, "/run", nil, Transaction(read(query))).OK()
		}

		stream(1000)
		c.Check(bufferingWarnings(app) == 0, "a small result was logged")
		stream(1100)
		stream(1100)
		c.Eventually("there is one warning", func() bool { return bufferingWarnings(app) == 1 })
	}}
}

func bufferingWarnings(app *App) int { return strings.Count(app.Tail(math.MaxInt32), "into memory") }
