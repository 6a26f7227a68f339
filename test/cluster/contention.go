package cluster

import (
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// SubmitRepeatedly runs concurrent HTTP clients that each submit the same branches perClient times in sequence.
// Every transaction must commit within 10 s.
func SubmitRepeatedly(t *testing.T, nodes []*local.Node, clients, perClient int, branches ...*pb.Branch) {
	t.Helper()
	body, header := Body("", branches...), http.Header{"Request-Timeout": {"10s"}}
	latencies := make([][]time.Duration, clients)
	var all sync.WaitGroup
	for c := range clients {
		all.Go(func() {
			for range perClient {
				start := time.Now()
				r := Request(t.Context(), http.MethodPost, "http://"+nodes[c%len(nodes)].HTTP+"/v1/transactions", header, body)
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
		t.Logf("%d clients, %d transactions: median %v, longest %v", clients, len(sorted), sorted[len(sorted)/2], sorted[len(sorted)-1])
	}
}
