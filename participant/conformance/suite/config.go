package suite

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"regexp"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Process is a participant process that the suite controls.
type Process interface {
	// Start starts the process. It is called first and after every Kill.
	Start() error
	// Kill sends SIGKILL to the process and its children, and waits for it to exit.
	Kill() error
	// Ended returns the status and last output of a process that exited unexpectedly, or nil while it runs.
	Ended() error
}

// Config configures Run.
type Config struct {
	// Harness, if set, is a resource manager that Run serves and crashes in this process. Endpoint, Name,
	// Incarnation, Listener, Process and Payload must then be empty.
	Harness *Harness
	// Endpoint is the participant's gRPC address, as host:port.
	Endpoint string
	// Credentials are those of a node that the participant at Endpoint trusts. If nil, the suite uses no TLS.
	Credentials *auth.Credentials
	// Name and Incarnation, if set, must match the response to Describe.
	Name, Incarnation string
	// Listener receives the participant's inquiries. Run closes it. If nil, checks that need it are skipped.
	Listener net.Listener
	// Process controls the participant. If nil, it must already be running, and crash checks are skipped.
	Process Process
	// Payload is a template for a participant that does not accept the default payloads. {key} is replaced by
	// the key to update. If set, effects are not checked.
	Payload string
	// Only selects checks by name. If nil, all checks run.
	Only *regexp.Regexp
	// Patience is how long to wait for the participant to serve, send an inquiry or act on an answer. The
	// default is 10 s. A Process gets at least 30 s to start.
	Patience time.Duration
	// Silence is how long an in-doubt branch is left unanswered. The default is 3 s, or 200 ms with a Harness.
	Silence time.Duration
	// Progress, if set, is called after each check.
	Progress func(Result)
	// Subtest, if set, is given each check to run. A check that it does not run is missing from the Report.
	Subtest func(name string, run func() Result)
}

const (
	keyPlaceholder   = "{key}"
	maxTemplateBytes = fsm.MaxPayloadBytes - 1024 // leaves space for the longest key
	callTimeout      = 10 * time.Second
)

// validate fills in defaults and returns an error for the first invalid field.
func (c *Config) validate() error {
	if err := rpc.CheckAddress("endpoint", c.Endpoint); err != nil {
		return err
	}
	if c.Name != "" {
		if err := fsm.CheckParticipant("name", c.Name); err != nil {
			return err
		}
	}
	switch n := len(c.Payload); {
	case n > 0 && !strings.Contains(c.Payload, keyPlaceholder):
		return rpc.FieldErrorf("payload", "a payload that contains "+keyPlaceholder, "no placeholder")
	case n > maxTemplateBytes:
		return rpc.FieldErrorf("payload", fmt.Sprintf("at most %d bytes", maxTemplateBytes), "%d bytes", n)
	}
	c.Patience = cmp.Or(c.Patience, 10*time.Second)
	c.Silence = cmp.Or(c.Silence, 3*time.Second)
	for field, d := range map[string]time.Duration{"patience": c.Patience, "silence": c.Silence} {
		if d < 100*time.Millisecond || d > 10*time.Minute {
			return rpc.FieldErrorf(field, "100 ms to 10 min", "%s", d)
		}
	}
	if c.Only != nil && len(c.selected()) == 0 {
		return rpc.FieldErrorf("run", "an expression that matches the name of a check", "%q, which matches none", c.Only)
	}
	return nil
}

// Harness is conformance.Harness, which documents the fields.
type Harness struct {
	Open         func(ctx context.Context) (resource.Manager, error)
	Crash        func() error
	Work         func(key string) []byte
	Refused      func(key string) []byte
	RefusedCode  pb.Reason_Code
	Effect       func(ctx context.Context, key string) (int64, error)
	CrashAtWrite func(n int, after bool)
	Exclusive    bool
	Outside      bool
	Schedules    int
	Seed         uint64
}
