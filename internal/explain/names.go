package explain

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/rpc/client"
)

// NameStatistics describes the last minute's transactions of one caller and name. The field comments appear in
// docs/reference/cli.md.
type NameStatistics struct {
	Name        string    `json:"name"`                  // Its name in the application, or (submitted), (abandoned), (unnamed) or (other).
	Caller      string    `json:"caller"`                // The identity that ran them.
	Commits     uint64    `json:"commits"`               // The number that committed.
	Rollbacks   uint64    `json:"rollbacks"`             // The number that the application chose to roll back.
	Faults      uint64    `json:"faults"`                // The number that failed for any other reason.
	PerSecond   float64   `json:"per_second"`            // The throughput, of all three kinds together.
	CommitShare float64   `json:"commit_share"`          // From 0 to 1.
	FaultShare  float64   `json:"fault_share"`           // From 0 to 1.
	P50Seconds  *float64  `json:"p50_seconds,omitempty"` // The median duration, including retries and the decision.
	P99Seconds  *float64  `json:"p99_seconds,omitempty"` // Its 99th percentile.
	Cause       string    `json:"cause,omitempty"`       // The most frequent cause of the faults, such as UNAVAILABLE.
	Dependency  string    `json:"dependency,omitempty"`  // The database or service at which that happened.
	ErrorName   string    `json:"error_name,omitempty"`  // The name of the library's error in the latest such fault.
	Failing     bool      `json:"failing"`               // Its share of faults has stayed high, which raises an alert.
	Recovering  bool      `json:"recovering"`            // It is failing, but its recent transactions are not, so the alert will end.
	LastEnded   time.Time `json:"last_ended"`            // When its last transaction ended, even if that was before the last minute.
	LastResult  string    `json:"last_result"`           // How: commit, rollback or fault.
}

// CauseText returns the most frequent cause and its place, or "" if there was no fault.
func (n NameStatistics) CauseText() string {
	return ending.Ending{Cause: n.Cause, Dependency: n.Dependency, ErrorName: n.ErrorName}.String()
}

// ListNames returns the statistics of all names, failing ones first, and then the most frequent.
func ListNames(ctx context.Context, c *client.Client) ([]NameStatistics, error) {
	resp, err := c.NameStatistics(ctx)
	list := []NameStatistics{}
	for _, n := range resp.GetNames() {
		total := float64(n.GetCommits() + n.GetRollbacks() + n.GetFaults())
		list = append(list, NameStatistics{
			Name: n.GetName(), Caller: n.GetCaller(), Commits: n.GetCommits(), Rollbacks: n.GetRollbacks(), Faults: n.GetFaults(),
			PerSecond: total / max(resp.GetSeconds(), 1), CommitShare: float64(n.GetCommits()) / max(total, 1), FaultShare: float64(n.GetFaults()) / max(total, 1),
			P50Seconds: n.P50Seconds, P99Seconds: n.P99Seconds, Cause: n.GetCause(), Dependency: n.GetDependency(), ErrorName: n.GetErrorName(),
			Failing: n.GetFailing(), Recovering: n.GetRecovering(), LastEnded: n.GetLastEndedAt().AsTime(), LastResult: n.GetLastResult(),
		})
	}
	return list, err
}
