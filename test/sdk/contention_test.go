package sdk

import (
	"fmt"
	"sync"
	"testing"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// contended is the result of transactions that all want the same two rows.
type contended struct {
	commits, conflicts int // conflicts have lost every run until their deadline
	took, slowest      time.Duration
}

func (r contended) rate() float64 { return float64(r.commits) / r.took.Seconds() }

func (r contended) String() string {
	return fmt.Sprintf("%d commits in %v, %.1f a second; the slowest took %v, and %d missed their deadline",
		r.commits, r.took.Round(time.Millisecond), r.rate(), r.slowest.Round(time.Millisecond), r.conflicts)
}

// contend starts transactions for some time, waits for them, and asserts that each commit has added 1 to x and y.
// With -bars they have the library's default timeout and deadline.
func contend(c *C, clients int, length time.Duration, x, y *Row, steps func(client int) []Step) (result contended) {
	c.Helper()
	var mu sync.Mutex
	begun := time.Now()
	before := x.Balance()
	name := Unique("contended")
	Concurrently(clients, func(client int) {
		transaction := patient(steps(client)...)
		if *bars {
			transaction = Retrying(steps(client)...)
		}
		for more := true; more; more = time.Since(begun) < length {
			start := time.Now()
			r := c.Script(transaction.With("name", name))
			mu.Lock()
			result.slowest = max(result.slowest, time.Since(start))
			switch verdict(r.Response) {
			case "ok":
				result.commits++
			case "conflict":
				result.conflicts++
			default:
				c.Errorf("%v", r.Message)
			}
			mu.Unlock()
		}
	})
	result.took = time.Since(begun)
	x.Becomes(before + int64(result.commits))
	y.Becomes(before + int64(result.commits))
	c.Check(*bars || result.conflicts == 0, "%v", result)
	return result
}

// No database sees a deadlock across two of them, so only the timeouts and pauses of rule L5 resolve it.
func TestContention(t *testing.T) {
	engines := measured(t)
	in := install(t, 3, engines...)
	clients := 8
	length := time.Second
	if *bars {
		clients = 64
		length = 20 * time.Second
	}
	start := func(t *testing.T, a, b *Database) (target *Target, services [2]*App) {
		pools := Pools{A: a.Pool(clients), B: b.Pool(clients), Strict: a.Pool(1)}
		target = &Target{System: in.System, App: in.StartApp(t, "go", "sql+http", pools), Engine: a.Server.Engine, A: a, B: b}
		return target, [2]*App{in.StartApp(t, "go", "sql+http", pools), in.StartApp(t, "go", "sql+http", pools)}
	}
	for _, engine := range engines {
		// For a caller's own databases, test/bench measures this as the load "opposite".
		t.Run(fmt.Sprint("opposite order in two services/", engine), func(t *testing.T) {
			target, services := start(t, in.databases[engine][0], in.databases[engine][1])
			target.Run(t, Case{Run: func(c *C) {
				x, y := c.Rows()
				steps := []Step{services[0].Call(x.Add(1)), services[1].Call(y.Add(1))}
				c.Log(contend(c, clients, length, x, y, func(i int) []Step { return []Step{steps[i%2], steps[1-i%2]} }))
			}}, false)
		})
	}
	// With errgroup.WithContext, a conflict of one call cancels the other, whose receipt the caller may never get.
	t.Run("parallel calls", func(t *testing.T) {
		target, services := start(t, in.databases[engines[0]][0], in.databases[engines[len(engines)-1]][1])
		target.Run(t, Case{Run: func(c *C) {
			x, y := c.Rows()
			work := c.Then(func() { <-time.After(20 * time.Millisecond) }) // unlike the step sleep, it ignores a cancellation
			calls := Parallel(services[0].Call(x.Add(1), work), services[1].Call(y.Add(1), work))
			plain := contend(c, 3, length*3/5, x, y, func(int) []Step { return []Step{calls} })
			cancelling := contend(c, 3, length*3/5, x, y, func(int) []Step { return []Step{calls.With("cancel", true)} })
			c.Logf("\nerrgroup.Group:       %v\nerrgroup.WithContext: %v", plain, cancelling)
			c.Check(!*bars || 2*cancelling.commits >= plain.commits, "want at least half the commits with a context")
		}}, false)
	})
	if !t.Failed() {
		in.Audit(t)
	}
}
