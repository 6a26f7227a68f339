package sdk

import (
	"flag"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

var javaOverhead = flag.Bool("java-overhead", false, "measure what the Spring Boot starter costs a request without a transaction")

// TestJavaOverhead compares two routes of a Spring service that run one query: one has the filter and a wrapped pool, the other
// neither. They share a process, because the JIT compiler makes two processes differ by more than the limit.
func TestJavaOverhead(t *testing.T) {
	if !*javaOverhead {
		t.Skip("make bench PARTS=overhead runs this")
	}
	const warmUp, rounds, length, clients = 100, 51, 200 * time.Millisecond, 8
	db := StartServer(t, Postgres).NewDatabase(t, "a")
	db.Do(t, "INSERT INTO accounts VALUES (1, 100)")
	pools := Pools{A: db.Pool(clients), B: db.Pool(clients), Strict: db.Pool(1)}
	app := Start(t, localcluster.Config{Nodes: 1}, db).StartApp(t, "java", "jdbctemplate+restclient", pools,
		"_JAVA_OPTIONS=-XX:TieredStopAtLevel=4 -XX:CompileThresholdScaling=0.2", "SPRING_PROFILES_ACTIVE=overhead")
	rate := func(pool string, clients int) float64 {
		var n atomic.Int64
		start := time.Now()
		Concurrently(clients, func(int) {
			for time.Since(start) < length && !t.Failed() {
				if m, err := Send(t.Context(), plain, app.URL, &Message{Method: "GET", Path: "/balance/" + pool}); err != nil || string(m.Body) != "100" {
					t.Errorf("%v, %v", m, err)
				}
				n.Add(1)
			}
		})
		return float64(n.Load()) / time.Since(start).Seconds()
	}
	for range warmUp { // more clients would starve the JIT compiler
		rate("a", 2)
		rate("b", 2)
	}
	var with, without, ratios []float64
	for round := range rounds {
		if round%2 == 0 {
			with, without = append(with, rate("a", clients)), append(without, rate("b", clients))
		} else {
			without, with = append(without, rate("b", clients)), append(with, rate("a", clients))
		}
		ratios = append(ratios, with[round]/without[round])
	}
	median := func(values []float64) float64 { return slices.Sorted(slices.Values(values))[rounds/2] }
	cost := 100 * (1 - median(ratios))
	t.Logf("%.0f requests a second without the starter, %.0f with it; the median round lost %.1f %%", median(without), median(with), cost)
	if cost >= 5 {
		t.Error("want less than 5 %")
	}
}
