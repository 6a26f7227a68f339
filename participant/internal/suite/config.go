package suite

import (
	"context"
	"net"
	"regexp"
	"time"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Process is a participant process that the suite controls.
type Process interface {
	// Start starts the process. It is called first and after every Kill.
	Start() error
	// Kill sends SIGKILL to the process, and waits for it to exit.
	Kill() error
	// Crashed returns the status and last output of a process that exited unexpectedly, or nil while it runs.
	Crashed() error
}

// Config configures Run.
type Config struct {
	// Harness, if set, is a resource manager that Run serves and crashes in this process. Endpoint, Listener,
	// Process and Payload must then be empty. Without a Harness, the first three are required.
	Harness *Harness
	// Endpoint is the participant's gRPC address, as host:port.
	Endpoint string
	// Credentials are those of a node that the participant at Endpoint trusts. If nil, the suite uses no TLS.
	Credentials *auth.Credentials
	// Listener receives the participant's inquiries. Run closes it.
	Listener net.Listener
	// Process controls the participant. Its data must be empty.
	Process Process
	// Payload is a template for a participant that does not accept the default payloads. {key} is replaced by
	// the key to update. If set, effects are not checked.
	Payload string
	// Only selects checks by name. If nil, all checks run.
	Only *regexp.Regexp
	// Patience is how long to wait for the participant to serve, send an inquiry or act on an answer. The
	// default is 10 s. A Process gets at least 30 s to start.
	Patience time.Duration
	// Silence is how long an in-doubt branch is left unanswered. The default is 200 ms.
	Silence time.Duration
	// Subtest, if set, is given each check to run. A check that it does not run is missing from the Report.
	Subtest func(name string, run func() Result)
}

const (
	keyPlaceholder = "{key}"
	callTimeout    = 10 * time.Second
)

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
