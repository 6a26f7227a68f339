package bench

import (
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/explain"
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
	refused    // the cluster rejected the transaction
	unknown    // Submit returned no outcome
	readFailed // including a read that did not find its key
	overflowed // not sent, because the backlog was full
	unsent     // not sent, because the run ended
	outcomes
)

// LatencyNames are the keys of Report.Latency, in the order of the outcomes. All failures share the last one.
var LatencyNames = [...]string{"commit", "abort", "read", "failed"}

// result describes a completed operation.
type result struct {
	outcome outcome
	latency time.Duration
	reason  string // of an abort or a failure
	// due and ended report whether the operation was due, and completed, in the measured interval.
	due, ended bool
}

// stats aggregates results.
type stats struct {
	mu sync.Mutex // guards what follows
	// These cover the operations that were due in the measured interval.
	counts  [outcomes]int64
	reasons [outcomes]map[string]int64
	latency [len(LatencyNames)]*hdrhistogram.Histogram
	// ended counts the operations that completed in the measured interval.
	ended [outcomes]int64
	// These cover the operations that completed since the last progress line, including the warm-up.
	recent        [outcomes]int64
	recentLatency *hdrhistogram.Histogram // of commits and reads
}

func newStats() *stats {
	histogram := func() *hdrhistogram.Histogram { return hdrhistogram.New(1, longestLatency.Microseconds(), 3) }
	s := &stats{recentLatency: histogram()}
	for i := range s.latency {
		s.latency[i] = histogram()
	}
	for i := range s.reasons {
		s.reasons[i] = map[string]int64{}
	}
	return s
}

func (s *stats) add(r result) {
	us := min(max(r.latency, time.Microsecond), longestLatency).Microseconds()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recent[r.outcome]++
	if r.outcome == committed || r.outcome == wasRead {
		_ = s.recentLatency.RecordValue(us) // us is within range
	}
	if r.ended {
		s.ended[r.outcome]++
	}
	if r.due {
		s.counts[r.outcome]++
		s.reasons[r.outcome][r.reason]++
		if r.outcome < overflowed {
			_ = s.latency[min(r.outcome, refused)].RecordValue(us)
		}
	}
}

// progress describes the operations that completed since its previous call, which was the given time ago.
func (s *stats) progress(since time.Duration, inFlight, waiting int64) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	defer s.recentLatency.Reset()
	defer clear(s.recent[:])
	text := fmt.Sprintf("%.0f commits/s", float64(s.recent[committed])/since.Seconds())
	if n := s.recent[wasRead]; n > 0 {
		text += fmt.Sprintf(", %.0f reads/s", float64(n)/since.Seconds())
	}
	if h := s.recentLatency; h.TotalCount() > 0 {
		text += fmt.Sprintf(", p50 %s, p99 %s", MicrosText(h.ValueAtQuantile(50)), MicrosText(h.ValueAtQuantile(99)))
	}
	return text + fmt.Sprintf(", %d in flight", inFlight) +
		explain.IfSet(", %d in the backlog", max(waiting, 0)) +
		explain.IfSet(", %d not sent so far", s.counts[overflowed]) +
		explain.IfSet(", %d aborts", s.recent[aborted]) +
		explain.IfSet(", %d refused", s.recent[refused]+s.recent[readFailed]) +
		explain.IfSet(", %d unknown", s.recent[unknown])
}

// fill sets the counts, rates and latencies of r from its MeasuredSeconds and Settings. deepest is the maximum
// length of the backlog.
func (s *stats) fill(r *Report, deepest int64) {
	perSecond := func(n int64) float64 {
		if r.MeasuredSeconds == 0 {
			return 0
		}
		return float64(n) / r.MeasuredSeconds
	}
	r.Throughput = Throughput{perSecond(s.ended[committed]), perSecond(s.ended[wasRead])}
	r.AbortsByReason, r.RefusalsByReason, r.FailedReadsByReason = s.reasons[aborted], s.reasons[refused], s.reasons[readFailed]
	n := s.counts
	r.Counts = Counts{
		Commits: n[committed], Aborts: n[aborted], Refusals: n[refused], Unknown: n[unknown],
		Reads: n[wasRead], FailedReads: n[readFailed], Overflow: n[overflowed], Unsent: n[unsent],
	}
	for _, count := range n {
		r.Counts.Operations += count
	}
	r.Latency = map[string]Latency{}
	for i, h := range s.latency {
		if h.TotalCount() > 0 {
			r.Latency[LatencyNames[i]] = Latency{
				Count: h.TotalCount(), MinUS: h.Min(), MeanUS: h.Mean(), MaxUS: h.Max(),
				P50US: h.ValueAtQuantile(50), P90US: h.ValueAtQuantile(90),
				P99US: h.ValueAtQuantile(99), P999US: h.ValueAtQuantile(99.9),
				Histogram: buckets(h),
			}
		}
	}
	if r.Settings.RatePerSecond > 0 {
		r.OpenLoop = &OpenLoop{perSecond(r.Counts.Operations), deepest}
	}
	if n[overflowed] > 0 {
		r.Notes = append(r.Notes, fmt.Sprintf(
			"%d operations found the backlog of %d full and were not sent; the latencies exclude them", n[overflowed], r.Settings.Backlog))
	}
	if n[unsent] > 0 {
		r.Notes = append(r.Notes, fmt.Sprintf("%d operations were still in the backlog at the end and were not sent", n[unsent]))
	}
}

// buckets groups h by the bounds 1, 2, 5, 10, 20, 50 µs and so on, without empty buckets at either end.
func buckets(h *hdrhistogram.Histogram) (out []Bucket) {
	bars, left := h.Distribution(), h.TotalCount()
	for i := 0; left > 0; i++ {
		b := Bucket{UpToUS: [...]int64{1, 2, 5}[i%3] * int64(math.Pow10(i/3))}
		for ; len(bars) > 0 && bars[0].From <= b.UpToUS; bars = bars[1:] {
			b.Count += bars[0].Count
		}
		if left -= b.Count; left < h.TotalCount() {
			out = append(out, b)
		}
	}
	return out
}

// MicrosText formats a latency in microseconds with three significant digits.
func MicrosText(us int64) string {
	switch d := time.Duration(us) * time.Microsecond; {
	case d < time.Millisecond:
		return fmt.Sprintf("%dus", us)
	case d < time.Second:
		return fmt.Sprintf("%.3gms", d.Seconds()*1000)
	case d < 1000*time.Second:
		return fmt.Sprintf("%.3gs", d.Seconds())
	default:
		return d.Round(time.Second).String()
	}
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
