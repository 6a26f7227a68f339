package daemon

import (
	"bytes"
	"io"
	"log"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc/grpclog"
)

const (
	// maxBuffered is how many bytes of log output may wait for their reader.
	maxBuffered = 1 << 20
	// flushTimeout is how long a stalled reader can delay the exit of the process.
	flushTimeout = 2 * time.Second
)

// Output is the standard error of a daemon. Its Write never blocks, because a stalled reader, such as journald or a logging
// driver, would otherwise stop every goroutine that logs, including Raft's main loop.
//
// When the buffer is full, Output drops the oldest entries. The newest are kept, since the last one may explain an exit.
type Output struct {
	stderr io.Writer
	direct hclog.Logger

	mu      sync.Mutex // guards the fields below
	entries [][]byte
	size    int           // of entries, in bytes
	dropped int           // lines, since the last report
	drained chan struct{} // closed when drain returns; nil unless it runs
}

// NewOutput returns an Output that writes to stderr. It reports dropped lines, in their place, to the logger direct, which
// must write to stderr without a buffer. If stderr is that of the process, the logs of libraries use the Output too.
func NewOutput(stderr io.Writer, direct hclog.Logger) *Output {
	o := &Output{stderr: stderr, direct: direct}
	if stderr == os.Stderr {
		log.SetOutput(o)
		if os.Getenv("GRPC_GO_LOG_SEVERITY_LEVEL") == "" {
			grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, o))
		}
	}
	return o
}

// Write queues one entry, which is written or dropped as a whole. It never fails.
func (o *Output) Write(entry []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for len(o.entries) > 0 && o.size+len(entry) > maxBuffered {
		o.dropped += max(1, bytes.Count(o.takeOldest(), []byte("\n")))
	}
	o.entries = append(o.entries, bytes.Clone(entry))
	o.size += len(entry)

	if o.drained == nil {
		o.drained = make(chan struct{})
		go o.drain()
	}
	return len(entry), nil
}

// takeOldest removes and returns the oldest entry. The caller holds o.mu.
func (o *Output) takeOldest() []byte {
	entry := o.entries[0]
	o.entries[0] = nil
	o.entries = o.entries[1:]
	o.size -= len(entry)
	return entry
}

// drain writes entries until there are none.
func (o *Output) drain() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for len(o.entries) > 0 {
		entry := o.takeOldest()
		dropped := o.dropped
		o.dropped = 0

		o.mu.Unlock()
		if dropped > 0 {
			o.direct.Error("dropped log lines, because the reader of the log was too slow; 'concordat audit' has any audit records among them", "lines", dropped)
		}
		_, _ = o.stderr.Write(entry) // there is no other place to report an error
		o.mu.Lock()
	}
	close(o.drained)
	o.drained = nil
}

// Flush waits until all entries are written, but no longer than two seconds. Call it before the process exits.
func (o *Output) Flush() {
	o.mu.Lock()
	drained := o.drained
	o.mu.Unlock()
	if drained == nil {
		return
	}

	select {
	case <-drained:
	case <-time.After(flushTimeout):
	}
}
