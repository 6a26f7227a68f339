package bench

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"
)

// WriteTable writes the report as text. It removes control characters from untrusted messages.
func (r *Report) WriteTable(w io.Writer) error {
	var b strings.Builder
	r.writeSettings(&b)
	r.writeCounts(&b)
	r.writeLatency(&b)
	r.writeCheck(&b)
	if r.Comparison != nil {
		r.Comparison.write(&b)
	}
	for _, note := range r.Notes {
		fmt.Fprintf(&b, "\nNote: %s.", oneLine(note))
	}
	for line := range strings.Lines(b.String()) {
		if _, err := fmt.Fprintln(w, strings.TrimRight(line, " \n")); err != nil {
			return err
		}
	}
	return nil
}

func (r *Report) writeSettings(b *strings.Builder) {
	s := r.Settings
	loop := fmt.Sprintf("closed loop of %d", s.Concurrency)
	if s.RatePerSecond > 0 {
		loop = fmt.Sprintf("open loop, %v/s %s, at most %d in flight", s.RatePerSecond, s.Arrivals, s.Concurrency)
	}
	skew := "uniform"
	if s.Skew > 0 {
		skew = fmt.Sprintf("Zipf s=%v", s.Skew)
	}
	fmt.Fprintf(b, "%s; %d of %d participants per transaction; %s reads; %d keys, %s; %d bytes; wait %s; seed %d\n",
		loop, s.Branches, len(s.Participants), percent(s.ReadShare), s.Keys, skew, s.PayloadBytes, strings.ToLower(s.Wait), r.Seed)
	if r.Interrupted {
		fmt.Fprintf(b, "INTERRUPTED: measured for %.1f s of %v s\n", r.MeasuredSeconds, s.DurationSeconds)
	}
}

func (r *Report) writeCounts(b *strings.Builder) {
	table := tabwriter.NewWriter(b, 0, 0, 2, ' ', 0)
	defer func() { _ = table.Flush() }() // writing to a Builder cannot fail
	row := func(format string, args ...any) { fmt.Fprintf(table, format+"\n", args...) }
	c := r.Counts
	row("\nmeasured\t%.1f s", r.MeasuredSeconds)
	row("throughput\t%.1f commits/s\t%.1f reads/s", r.Throughput.CommitsPerSecond, r.Throughput.ReadsPerSecond)
	if r.OpenLoop != nil {
		row("offered\t%.1f operations/s\tdeepest backlog %d", r.OpenLoop.OfferedPerSecond, r.OpenLoop.BacklogDeepest)
	}
	row("commits\t%d\t", c.Commits)
	row("aborts\t%d\t%s", c.Aborts, byReason(r.AbortsByReason))
	row("refusals\t%d\t%s", c.Refusals, byReason(r.RefusalsByReason))
	row("unknown\t%d", c.Unknown)
	if r.Settings.ReadShare > 0 {
		row("reads\t%d", c.Reads)
		row("failed reads\t%d\t%s", c.FailedReads, byReason(r.FailedReadsByReason))
	}
	if r.OpenLoop != nil {
		row("never sent\t%d\t%d backlog full, %d still queued at the end", c.Overflow+c.Unsent, c.Overflow, c.Unsent)
	}
}

func (r *Report) writeLatency(b *strings.Builder) {
	table := tabwriter.NewWriter(b, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(table, "\nlatency\tcount\tmin\tmean\tp50\tp90\tp99\tp99.9\tmax\t")
	for _, name := range outcomeNames {
		if l, has := r.Latency[name]; has {
			fmt.Fprintf(table, "%s\t%d\t", name, l.Count)
			for _, us := range []int64{l.MinUS, int64(l.MeanUS), l.P50US, l.P90US, l.P99US, l.P999US, l.MaxUS} {
				fmt.Fprintf(table, "%s\t", micros(us))
			}
			fmt.Fprintln(table)
		}
	}
	_ = table.Flush()
	for _, name := range []string{outcomeNames[committed], outcomeNames[wasRead]} {
		l, has := r.Latency[name]
		if !has {
			continue
		}
		fmt.Fprintf(b, "\n%s latency\n", name)
		most := int64(1)
		for _, bucket := range l.Histogram {
			most = max(most, bucket.Count)
		}
		for _, bucket := range l.Histogram {
			bar := strings.Repeat("#", max(0, int((bucket.Count*40+most-1)/most)))
			fmt.Fprintf(b, "  <= %-8s %-40s %d (%s)\n", micros(bucket.UpToUS), bar, bucket.Count, percent(float64(bucket.Count)/float64(l.Count)))
		}
	}
}

// writeCheck writes the unknown outcomes and the result of the data check.
func (r *Report) writeCheck(b *strings.Builder) {
	b.WriteByte('\n')
	if u := r.UnknownOutcomes; u.Total > 0 {
		fmt.Fprintf(b, "requests without an outcome: %d; resolved by id: %d committed, %d aborted, %d still unknown\n",
			u.Total, u.Committed, u.Aborted, u.Unresolved)
		for _, id := range u.UnresolvedIDs {
			fmt.Fprintf(b, "  unknown: %s since %d: %s\n", id.ID, id.Since, oneLine(id.Why))
		}
	}
	switch c := r.Check; {
	case c.Error != "":
		fmt.Fprintf(b, "check: not done: %s\n", oneLine(c.Error))
	case c.OK:
		var counts []string
		for _, p := range c.Participants {
			counts = append(counts, fmt.Sprintf("%s %d", p.Participant, p.Found))
		}
		fmt.Fprintf(b, "check: every commit was applied exactly once: %s\n", strings.Join(counts, ", "))
	default:
		fmt.Fprintf(b, "CHECK FAILED: %d reads missed their key\n", c.MissingReads)
		for _, p := range c.Participants {
			fmt.Fprintf(b, "  %s: %d commits (and %d unknown), but the counters sum up to %d\n", p.Participant, p.Commits, p.Unresolved, p.Found)
		}
	}
	if r.KeysLeft {
		fmt.Fprintf(b, "keys are left under %s\n", r.KeyPrefix)
	}
}

func (c *Comparison) write(b *strings.Builder) {
	fmt.Fprintf(b, "\ncompared with the run of %s\n", oneLine(c.EarlierStartedAt))
	table := tabwriter.NewWriter(b, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(table, "metric\tthen\tnow\tratio\t")
	for _, r := range c.Ratios {
		earlier, now, ratio := fmt.Sprintf("%.1f", r.Earlier), fmt.Sprintf("%.1f", r.Now), "-"
		name, isTime := strings.CutSuffix(r.Name, "_us")
		if isTime {
			earlier, now = micros(int64(r.Earlier)), micros(int64(r.Now))
		}
		if r.Ratio != nil {
			ratio = fmt.Sprintf("%.2f", *r.Ratio)
		}
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\t\n", name, earlier, now, ratio)
	}
	_ = table.Flush()
	for _, d := range c.Differences {
		fmt.Fprintf(b, "WARNING: the runs differ: %s\n", oneLine(d))
	}
}

// oneLine replaces control characters, including newlines, with spaces.
func oneLine(s string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return ' '
		}
		return r
	}, s)
}

func byReason(counts map[string]int64) string {
	var list []string
	for _, reason := range slices.Sorted(maps.Keys(counts)) {
		list = append(list, fmt.Sprintf("%d %s", counts[reason], reason))
	}
	return strings.Join(list, ", ")
}

func percent(share float64) string { return fmt.Sprintf("%.3g%%", 100*share) }

// micros formats a latency with three significant digits.
func micros(us int64) string {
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
