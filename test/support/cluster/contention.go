package cluster

import (
	"flag"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var fullContention = flag.Bool("contention", false, "run 1,000 transactions on each row and check fairness (needs an idle machine)")

// Contend submits the same branches n times from one HTTP client, then n times from ten. It returns the total.
// With -contention, none of the ten may wait longer than 20 times the median plus slack.
func Contend(t *testing.T, nodes []*localcluster.Node, n int, slack time.Duration, branches ...*pb.Branch) int {
	t.Helper()
	if *fullContention {
		n = 1000
	}
	submitRepeatedly(t, nodes, 1, n, slack, branches...)
	submitRepeatedly(t, nodes, 10, n/10, slack, branches...)
	return 2 * n
}

// submitRepeatedly runs concurrent HTTP clients that each submit the same branches perClient times in sequence.
// Every transaction must commit within 10 s.
func submitRepeatedly(t *testing.T, nodes []*localcluster.Node, clients, perClient int, slack time.Duration, branches ...*pb.Branch) {
	t.Helper()
	body := Body("", branches...)
	header := http.Header{"Request-Timeout": {"10s"}}
	latencies := make([][]time.Duration, clients)
	var all sync.WaitGroup
	for c := range clients {
		all.Go(func() {
			for range perClient {
				start := time.Now()
				r := Request(t.Context(), http.MethodPost, "https://"+nodes[c%len(nodes)].HTTP+"/v1/transactions", header, body)
				if !strings.Contains(r.Body, `"outcome":"COMMIT"`) {
					t.Errorf("client %d, transaction %d: %+v", c, len(latencies[c]), r)
					return
				}
				latencies[c] = append(latencies[c], time.Since(start))
			}
		})
	}
	all.Wait()
	if !t.Failed() {
		sorted := slices.Sorted(slices.Values(slices.Concat(latencies...)))
		median, longest := sorted[len(sorted)/2], sorted[len(sorted)-1]
		t.Logf("%d clients, %d transactions: median %v, longest %v", clients, len(sorted), median, longest)
		if *fullContention && clients > 1 && longest > 20*median+slack {
			t.Error("a transaction waited more than 20 times the median")
		}
	}
}
