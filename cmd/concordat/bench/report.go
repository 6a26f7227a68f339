package bench

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"
)

// Format identifies the JSON format of a Report. The version changes when the meaning of a field does.
const Format = "concordat-bench/1"

// maxReportBytes limits the input of ParseReport.
const maxReportBytes = 4 << 20

// Report is the result of a run. Its JSON field names are stable, and include the unit for durations.
type Report struct {
	Format    string    `json:"format"`
	StartedAt time.Time `json:"started_at"`
	// Client describes the machine that generated the load.
	Client   string   `json:"client"`
	Seed     uint64   `json:"seed"`
	Settings Settings `json:"settings"`
	// KeyPrefix is the prefix of all keys of the run. KeysLeft is true if they were not removed.
	KeyPrefix string `json:"key_prefix"`
	KeysLeft  bool   `json:"keys_left"`
	// Interrupted is true if the run was canceled. The report then covers the time until the cancellation.
	Interrupted     bool       `json:"interrupted"`
	MeasuredSeconds float64    `json:"measured_seconds"`
	Throughput      Throughput `json:"throughput"`
	Counts          Counts     `json:"counts"`
	// AbortsByReason, RefusalsByReason and FailedReadsByReason add up to the counts.
	AbortsByReason      map[string]int64 `json:"aborts_by_reason"`
	RefusalsByReason    map[string]int64 `json:"refusals_by_reason"`
	FailedReadsByReason map[string]int64 `json:"failed_reads_by_reason"`
	// OpenLoop is nil for a closed loop.
	OpenLoop *OpenLoop `json:"open_loop,omitempty"`
	// Latency is keyed by outcome: commit, abort, read or failed. It counts from when an operation was due.
	Latency map[string]Latency `json:"latency"`
	// UnknownOutcomes covers the whole run, including the warm-up.
	UnknownOutcomes UnknownOutcomes `json:"unknown_outcomes"`
	Check           Check           `json:"check"`
	// Notes are caveats about the results.
	Notes      []string    `json:"notes,omitempty"`
	Comparison *Comparison `json:"comparison,omitempty"`
}

// Settings holds the parts of the Config that affect the results.
type Settings struct {
	Participants    []string `json:"participants"`
	Branches        int      `json:"branches"`
	Concurrency     int      `json:"concurrency"`
	RatePerSecond   float64  `json:"rate_per_second"`
	Arrivals        string   `json:"arrivals,omitempty"`
	Backlog         int      `json:"backlog,omitempty"`
	WarmupSeconds   float64  `json:"warmup_seconds"`
	DurationSeconds float64  `json:"duration_seconds"`
	PayloadBytes    int      `json:"payload_bytes"`
	ReadShare       float64  `json:"read_share"`
	Keys            int      `json:"keys"`
	Skew            float64  `json:"skew"`
	Wait            string   `json:"wait"`
	TimeoutSeconds  float64  `json:"timeout_seconds"`
	DeadlineSeconds float64  `json:"deadline_seconds"`
}

func settingsOf(cfg Config) Settings {
	s := Settings{
		Participants: cfg.Participants, Branches: cfg.Branches, Concurrency: cfg.Concurrency, RatePerSecond: cfg.Rate,
		WarmupSeconds: cfg.Warmup.Seconds(), DurationSeconds: cfg.Duration.Seconds(), PayloadBytes: cfg.Payload,
		ReadShare: cfg.ReadShare, Keys: cfg.Keys, Skew: cfg.Skew, Wait: cfg.Wait.String(),
		TimeoutSeconds: cfg.Timeout.Seconds(), DeadlineSeconds: cfg.Deadline.Seconds(),
	}
	if cfg.Open() {
		s.Arrivals, s.Backlog = cfg.Arrivals, cfg.Backlog
	}
	return s
}

// Throughput counts the operations that completed in the measured interval, regardless of when they started.
type Throughput struct {
	CommitsPerSecond float64 `json:"commits_per_second"`
	ReadsPerSecond   float64 `json:"reads_per_second"`
}

// Counts covers the operations that were due in the measured interval, even if they completed after it.
// Operations is the sum of the other fields.
type Counts struct {
	Operations  int64 `json:"operations"`
	Commits     int64 `json:"commits"`
	Aborts      int64 `json:"aborts"`
	Refusals    int64 `json:"refusals"`
	Unknown     int64 `json:"unknown"`
	Reads       int64 `json:"reads"`
	FailedReads int64 `json:"failed_reads"`
	// Operations never sent: Overflow because the backlog was full, Unsent because the run ended.
	Overflow int64 `json:"overflow"`
	Unsent   int64 `json:"unsent"`
}

// OpenLoop holds the results specific to an open loop.
type OpenLoop struct {
	// OfferedPerSecond is the average rate at which operations became due.
	OfferedPerSecond float64 `json:"offered_per_second"`
	// BacklogDeepest is the maximum length of the backlog.
	BacklogDeepest int64 `json:"backlog_deepest"`
}

// Latency is a distribution in microseconds, with three significant digits.
type Latency struct {
	Count     int64    `json:"count"`
	MinUS     int64    `json:"min_us"`
	MeanUS    float64  `json:"mean_us"`
	P50US     int64    `json:"p50_us"`
	P90US     int64    `json:"p90_us"`
	P99US     int64    `json:"p99_us"`
	P999US    int64    `json:"p99_9_us"`
	MaxUS     int64    `json:"max_us"`
	Histogram []Bucket `json:"histogram"`
}

// Bucket counts the latencies above the previous bucket's bound and at most UpToUS.
type Bucket struct {
	UpToUS int64 `json:"up_to_us"`
	Count  int64 `json:"count"`
}

// UnknownOutcomes counts the transactions whose Submit returned no outcome, by their eventual outcome.
type UnknownOutcomes struct {
	Total     int64 `json:"total"`
	Committed int64 `json:"committed"`
	Aborted   int64 `json:"aborted"`
	// Unresolved outcomes are still unknown. UnresolvedIDs lists at most 20 of them.
	Unresolved    int64        `json:"unresolved"`
	UnresolvedIDs []Unresolved `json:"unresolved_ids,omitempty"`
}

// Unresolved identifies a transaction whose outcome is still unknown.
type Unresolved struct {
	ID    string `json:"id"`
	Since uint64 `json:"since"`
	Why   string `json:"why"`
}

// Check compares the commits of the whole run, including the warm-up, with the stored counters.
type Check struct {
	OK           bool         `json:"ok"`
	Participants []CheckCount `json:"participants"`
	// MissingReads is the number of reads that did not find their key.
	MissingReads int64 `json:"missing_reads"`
	// Error is set if the counters could not be read. Nothing was checked then.
	Error string `json:"error,omitempty"`
}

// CheckCount is the check of one participant. Found, the sum of its counters, lies between Commits and
// Commits+Unresolved unless a commit was lost or applied twice.
type CheckCount struct {
	Participant string `json:"participant"`
	Commits     int64  `json:"commits"`
	Unresolved  int64  `json:"unresolved"`
	Found       int64  `json:"found"`
}

// ParseReport parses a report that was saved as JSON.
func ParseReport(text []byte) (*Report, error) {
	if len(text) > maxReportBytes {
		return nil, fmt.Errorf("the report is larger than %d bytes", maxReportBytes)
	}
	var r Report
	if err := json.Unmarshal(text, &r); err != nil {
		return nil, fmt.Errorf("not a report of concordat bench: %w", err)
	}
	if r.Format != Format {
		return nil, errors.New("not a report of concordat bench in the format " + Format)
	}
	return &r, nil
}

// Comparison compares a run with an earlier one.
type Comparison struct {
	EarlierStartedAt string  `json:"earlier_started_at"`
	Ratios           []Ratio `json:"ratios"`
	// Differences lists the settings that differ between the runs.
	Differences []string `json:"differences,omitempty"`
}

// Ratio compares one metric of two runs. Its field Ratio is Now/Earlier, or nil if that is infinite.
type Ratio struct {
	Name    string   `json:"name"`
	Earlier float64  `json:"earlier"`
	Now     float64  `json:"now"`
	Ratio   *float64 `json:"ratio,omitempty"`
}

// Compare compares now with earlier. It omits latencies that only one of them has.
func Compare(earlier, now *Report) *Comparison {
	c := &Comparison{EarlierStartedAt: earlier.StartedAt.Format("2006-01-02 15:04:05 MST"), Differences: differences(earlier, now)}
	c.add("commits_per_second", earlier.Throughput.CommitsPerSecond, now.Throughput.CommitsPerSecond)
	c.add("reads_per_second", earlier.Throughput.ReadsPerSecond, now.Throughput.ReadsPerSecond)
	for _, name := range LatencyNames {
		before, had := earlier.Latency[name]
		after, has := now.Latency[name]
		if !had || !has {
			continue
		}
		c.add(name+".mean_us", before.MeanUS, after.MeanUS)
		c.add(name+".p50_us", float64(before.P50US), float64(after.P50US))
		c.add(name+".p90_us", float64(before.P90US), float64(after.P90US))
		c.add(name+".p99_us", float64(before.P99US), float64(after.P99US))
		c.add(name+".p99_9_us", float64(before.P999US), float64(after.P999US))
		c.add(name+".max_us", float64(before.MaxUS), float64(after.MaxUS))
	}
	return c
}

func (c *Comparison) add(name string, earlier, now float64) {
	if earlier == 0 && now == 0 {
		return
	}
	r := Ratio{Name: name, Earlier: earlier, Now: now}
	// JSON cannot encode infinity.
	if ratio := now / earlier; !math.IsInf(ratio, 0) {
		r.Ratio = &ratio
	}
	c.Ratios = append(c.Ratios, r)
}

// differences lists the settings that differ, by name.
func differences(earlier, now *Report) (out []string) {
	before, after := fieldsOf(earlier), fieldsOf(now)
	names := maps.Clone(before)
	maps.Copy(names, after)
	for _, name := range slices.Sorted(maps.Keys(names)) {
		if before[name] != after[name] {
			out = append(out, fmt.Sprintf("%s: %s then, %s now", name, cmp.Or(before[name], "none"), cmp.Or(after[name], "none")))
		}
	}
	return out
}

// fieldsOf returns the JSON value of each setting by name.
func fieldsOf(r *Report) map[string]string {
	raw := map[string]json.RawMessage{}
	text, _ := json.Marshal(r.Settings) // cannot fail
	_ = json.Unmarshal(text, &raw)
	out := map[string]string{"client": r.Client, "interrupted": fmt.Sprint(r.Interrupted)}
	for name, value := range raw {
		out[name] = string(value)
	}
	return out
}
