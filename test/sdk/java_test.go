package sdk

import (
	"flag"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var javaOverhead = flag.Bool("java-overhead", false, "measure what the Spring Boot starter costs a request without a transaction")

// TestJavaOverhead compares three paths of a Spring service that run one query. One has the starter's filters and a
// wrapped pool, one has neither, and the control has a filter that only sets a thread-local variable. They share a
// process, because the JIT compiler makes two processes differ by more than the limit.
func TestJavaOverhead(t *testing.T) {
	if !*javaOverhead {
		t.Skip("make bench PARTS=overhead runs this")
	}
	const (
		warmUp, rounds, length, clients = 50, 101, 100 * time.Millisecond, 8
		without, control, library       = "/balance/b", "/control/b", "/balance/a"
		limit                           = 8 // percent of the control's throughput
	)

	db := StartServer(t, Postgres).NewDatabase(t, "a")
	db.Do(t, "INSERT INTO accounts VALUES (1, 100)")
	pools := Pools{A: db.Pool(clients), B: db.Pool(clients), Strict: db.Pool(1)}
	app := Start(t, localcluster.Config{Nodes: 1}, db).StartApp(t, "java", "jdbctemplate+restclient", pools,
		"_JAVA_OPTIONS=-XX:TieredStopAtLevel=4 -XX:CompileThresholdScaling=0.2", "SPRING_PROFILES_ACTIVE=overhead")

	rate := func(path string, clients int, length time.Duration) float64 {
		var n atomic.Int64
		start := time.Now()
		Concurrently(clients, func(int) {
			for time.Since(start) < length && !t.Failed() {
				if m, err := Send(t.Context(), PlainClient, app.URL, &Message{Method: "GET", Path: path}); err != nil || string(m.Body) != "100" {
					t.Errorf("%v, %v", m, err)
				}
				n.Add(1)
			}
		})
		return float64(n.Load()) / time.Since(start).Seconds()
	}

	paths := []string{without, control, library}
	for range warmUp {
		for _, path := range paths {
			rate(path, 2, 2*length) // more clients would starve the JIT compiler
		}
	}

	rates := map[string][]float64{}
	for range rounds {
		for _, path := range paths {
			rates[path] = append(rates[path], rate(path, clients, length))
		}
		slices.Reverse(paths)
	}

	// loss returns the median and the worst round's loss of throughput, in percent.
	loss := func(path, base string) (median, worst float64) {
		var losses []float64
		for round := range rounds {
			losses = append(losses, 100*(1-rates[path][round]/rates[base][round]))
		}
		slices.Sort(losses)
		return losses[rounds/2], losses[rounds-1]
	}
	controlLoss, _ := loss(control, without)
	libraryLoss, _ := loss(library, without)
	own, worst := loss(library, control)

	t.Logf("%.0f requests a second without the starter; the control loses %.1f %%, and the starter %.1f %%",
		slices.Sorted(slices.Values(rates[without]))[rounds/2], controlLoss, libraryLoss)
	t.Logf("against the control, the starter loses %.1f %% (%.1f %% in the worst of %d rounds)", own, worst, rounds)
	if own >= limit {
		t.Errorf("the limit is %d %%", limit)
	}
}
