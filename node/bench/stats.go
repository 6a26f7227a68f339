package bench

import (
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// longestLatency is the upper bound of the histograms.
const longestLatency = time.Hour

// outcome is how an operation ended.
type outcome int

const (
	committed outcome = iota
	aborted
	wasRead
	failed // rejected request, failed read or unknown outcome
	outcomes
)

// outcomeNames are the names in reports.
var outcomeNames = [outcomes]string{"commit", "abort", "read", "failed"}

// result describes a completed operation.
type result struct {
	outcome outcome
	latency time.Duration
	reason  string // of an abort or a failure
	read    bool   // the operation was a read
	unknown bool   // Submit returned no outcome
	// due and ended report whether the operation was due, and completed, in the measured interval.
	due, ended bool
}

// stats aggregates results.
type stats struct {
	mu      sync.Mutex // guards what follows
	latency [outcomes]*hdrhistogram.Histogram
	// aborts, refusals and failedReads are by reason.
	aborts, refusals, failedReads map[string]int64
	unknown                       int64
	// ended counts the operations that completed in the measured interval.
	ended  [outcomes]int64
	recent recent
}

// recent counts the operations that completed since the last progress line, including the warm-up.
type recent struct {
	latency *hdrhistogram.Histogram // of commits and reads
	ended   [outcomes]int64
	unknown int64
}

func newHistogram() *hdrhistogram.Histogram {
	return hdrhistogram.New(1, longestLatency.Microseconds(), 3)
}

func newStats() *stats {
	s := &stats{aborts: map[string]int64{}, refusals: map[string]int64{}, failedReads: map[string]int64{}}
	for i := range s.latency {
		s.latency[i] = newHistogram()
	}
	s.recent.latency = newHistogram()
	return s
}

func (s *stats) add(r result) {
	us := min(max(r.latency, time.Microsecond), longestLatency).Microseconds()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recent.ended[r.outcome]++
	if r.outcome == committed || r.outcome == wasRead {
		_ = s.recent.latency.RecordValue(us) // us is within range
	}
	if r.unknown {
		s.recent.unknown++
	}
	if r.ended {
		s.ended[r.outcome]++
	}
	if !r.due {
		return
	}
	_ = s.latency[r.outcome].RecordValue(us)
	switch {
	case r.outcome == aborted:
		s.aborts[r.reason]++
	case r.outcome != failed:
	case r.unknown:
		s.unknown++
	case r.read:
		s.failedReads[r.reason]++
	default:
		s.refusals[r.reason]++
	}
}

// resetRecent returns s.recent and resets it.
func (s *stats) resetRecent() recent {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.recent
	s.recent = recent{latency: newHistogram()}
	return r
}

func sum(counts map[string]int64) (total int64) {
	for _, n := range counts {
		total += n
	}
	return total
}

// refusalName returns the report key for an error reason. An unknown reason is arbitrary text from the network
// and counts as INTERNAL.
func refusalName(reason rpc.ErrorReason) string {
	if reason.Code() == rpc.ReasonInternal.Code() {
		return string(rpc.ReasonInternal)
	}
	return string(reason)
}

// abortName returns the report key for an abort reason.
func abortName(code pb.Reason_Code) string {
	if _, known := pb.Reason_Code_name[int32(code)]; !known {
		code = pb.Reason_CODE_UNSPECIFIED
	}
	return code.String()
}
