package daemon

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
)

// stalledWriter blocks until resumed is closed.
type stalledWriter struct {
	resumed chan struct{}
	text    strings.Builder
}

func (w *stalledWriter) Write(p []byte) (int, error) {
	<-w.resumed
	return w.text.Write(p)
}

func TestStalledReaderBlocksNeitherLoggingNorTheExit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const lineBytes, dropped = 1 << 10, 7
		const last = maxBuffered/lineBytes + dropped
		line := func(n int) string { return fmt.Sprintf("%*d\n", lineBytes-1, n) }

		stderr := &stalledWriter{resumed: make(chan struct{})}
		output := NewOutput(stderr, hclog.New(&hclog.LoggerOptions{Output: stderr}))
		for n := 0; n <= last; n++ {
			fmt.Fprint(output, line(n))
			synctest.Wait() // line 0 leaves the buffer
		}

		start := time.Now()
		if output.Flush(); time.Since(start) != flushTimeout {
			t.Errorf("Flush took %v, want %v", time.Since(start), flushTimeout)
		}

		close(stderr.resumed)
		output.Flush()
		var newest strings.Builder
		for n := dropped + 1; n <= last; n++ {
			newest.WriteString(line(n))
		}
		got := strings.SplitAfterN(stderr.text.String(), "\n", 3)
		if got[0] != line(0) || !strings.HasSuffix(got[1], fmt.Sprintf("lines=%d\n", dropped)) || got[2] != newest.String() {
			t.Errorf("want the first line, a report of %d dropped lines and the newest lines; the report is %q", dropped, got[1])
		}
	})
}
