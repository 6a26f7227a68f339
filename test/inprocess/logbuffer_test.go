package inprocess

import (
	"strings"
	"sync"
	"testing"

	"github.com/hashicorp/go-hclog"
)

// logBuffer collects all logs. Tests can search it, and it is printed on failure.
type logBuffer struct {
	mu    sync.Mutex
	lines []string // JSON
}

func newLogBuffer(t testing.TB) *logBuffer {
	b := &logBuffer{}
	t.Cleanup(func() {
		if t.Failed() {
			b.mu.Lock()
			defer b.mu.Unlock()
			t.Log("log of all processes, INFO and above, the last 80 lines:\n" + strings.Join(b.lines[max(0, len(b.lines)-80):], ""))
		}
	})
	return b
}

func (b *logBuffer) logger(name string) hclog.Logger {
	return hclog.New(&hclog.LoggerOptions{Name: name, Level: hclog.Info, Output: b, JSONFormat: true})
}

// Write implements io.Writer: hclog writes one line per call.
func (b *logBuffer) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lines = append(b.lines, string(line))
	return len(line), nil
}

// count returns the number of JSON lines of a level that contain all parts.
func (b *logBuffer) count(level string, parts ...string) (n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, line := range b.lines {
		matches := strings.Contains(line, `"@level":"`+level+`"`)
		for _, part := range parts {
			matches = matches && strings.Contains(line, part)
		}
		if matches {
			n++
		}
	}
	return n
}
