package suite

import (
	"context"
	"crypto/rand"
	"errors"
	"net"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

func TestMain(m *testing.M) {
	ramdisk.Use()
	goleak.VerifyTestMain(m)
}

// kvHarness returns the minimal Harness for a localProcess.
func kvHarness(path func() string) *Harness {
	var store kv.Store
	return &Harness{
		Open: func(ctx context.Context) (_ resource.Manager, err error) {
			store, err = kv.Open(ctx, kv.Options{Name: "seats", Dir: path(), Work: kv.Operations})
			return store, err
		},
		Crash: func() error { return store.Close() }, // acknowledged writes are already durable
	}
}

// faultyProcess passes its responses to alter, if that is set.
type faultyProcess struct {
	*localProcess
	alter func(resp any, err *error)
}

func (p *faultyProcess) intercept(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	resp, err := next(ctx, req)
	if p.alter != nil {
		p.alter(resp, &err)
	}
	return resp, err
}

// setUp returns a KV participant and a Config that tests it like an external process.
func setUp(t *testing.T) (*faultyProcess, Config) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c, err := client.New([]string{l.Addr().String()}, rpc.WithCredentials(nil))
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "kv.db")
	p := &faultyProcess{}
	p.localProcess, err = newLocalProcess("seats", kvHarness(func() string { return path }), c, p.intercept)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := errors.Join(p.Kill(), p.close(), c.Close()); err != nil {
			t.Error(err)
		}
	})
	return p, Config{Endpoint: p.endpoint, Listener: l, Process: p, Silence: 200 * time.Millisecond, Patience: time.Minute}
}

func run(t *testing.T, cfg Config) *Report {
	t.Helper()
	report, err := Run(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	if report.Passed+report.Failed+report.Skipped != len(report.Checks) {
		t.Errorf("%d checks, but %d passed, %d failed and %d skipped", len(report.Checks), report.Passed, report.Failed, report.Skipped)
	}
	return report
}

// A correct participant passes every check.
func TestGoodParticipant(t *testing.T) {
	_, cfg := setUp(t)
	if r := run(t, cfg); r.Passed != len(Checks()) {
		t.Errorf("%+v", r)
	}
}

// unreachable is a cluster without nodes.
type unreachable struct{ server.Cluster }

func (unreachable) Nodes() []string { return nil }

// alter returns a fault that changes every response of type T.
func alter[T any](change func(*T)) func(*faultyProcess, *Config) {
	return func(p *faultyProcess, _ *Config) {
		p.alter = func(resp any, err *error) {
			if r, ok := resp.(*T); ok && *err == nil {
				change(r)
			}
		}
	}
}

// exitingProcess simulates an unexpected exit.
type exitingProcess struct {
	*faultyProcess
	ended atomic.Bool
}

func (m *exitingProcess) Start() error {
	m.ended.Store(false)
	return errors.Join(m.Kill(), m.localProcess.Start())
}

func (m *exitingProcess) Crashed() error {
	if m.ended.Load() {
		return errors.New("out of memory")
	}
	return nil
}

// TestSuiteFindsFaults seeds faults in responses and in the process. TestSuiteFindsDefects seeds journal faults.
func TestSuiteFindsFaults(t *testing.T) {
	tests := map[string]struct {
		check string
		seed  func(p *faultyProcess, c *Config)
	}{
		"votes for another branch":        {"prepare/twice", alter(func(r *pb.PrepareResponse) { r.Branch.Attempt.Sequence++ })},
		"votes without its incarnation":   {"prepare/twice", alter(func(r *pb.PrepareResponse) { r.Incarnation = "" })},
		"votes without the result":        {"prepare/holds locks", alter(func(r *pb.PrepareResponse) { r.Result = nil })},
		"votes READ_ONLY though it wrote": {"commit/twice", alter(func(r *pb.PrepareResponse) { r.Vote = pb.Vote_VOTE_READ_ONLY })},
		"acknowledges an unknown commit":  {"commit/unknown branch", alter(func(r *pb.SettleResponse) { r.Settled = done })},
		"reports a conflict as FAILED": {"prepare/holds locks", alter(func(r *pb.PrepareResponse) {
			if r.GetReason().GetCode() == pb.Reason_CONFLICT {
				r.Reason.Code = pb.Reason_FAILED
			}
		})},
		"hides the reason of an error": {"fence/stale term", func(p *faultyProcess, _ *Config) {
			p.alter = func(_ any, err *error) {
				if *err != nil {
					*err = rpc.Errorf(rpc.ReasonInternal, "something went wrong")
				}
			}
		}},
		"sends no inquiries": {"inquiry/COMMIT settles", func(p *faultyProcess, _ *Config) { p.cluster = unreachable{} }},
		"loses its data at a restart": {"crash/vote is durable", func(p *faultyProcess, _ *Config) {
			dir := t.TempDir()
			p.harness = kvHarness(func() string { return filepath.Join(dir, rand.Text()) })
		}},
		"exits unexpectedly": {"commit/twice", func(p *faultyProcess, c *Config) {
			m := &exitingProcess{faultyProcess: p}
			c.Process = m
			alter(func(*pb.PrepareResponse) { m.ended.Store(true) })(p, c)
		}},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			p, cfg := setUp(t)
			test.seed(p, &cfg)
			cfg.Only = regexp.MustCompile("^" + regexp.QuoteMeta(test.check) + "$|^describe/identity")
			cfg.Patience = time.Second
			r := run(t, cfg)
			i := slices.IndexFunc(r.Checks, func(c Result) bool { return c.Check == test.check })
			c := r.Checks[i]
			if c.Status != Fail || c.Sent == "" || c.Expected == "" || c.Got == "" || c.Why == "" {
				t.Errorf("%+v", c)
			}
		})
	}
}

// The suite would damage the data of a real cluster.
func TestRefusesDataInUse(t *testing.T) {
	p, cfg := setUp(t)
	if err := p.Start(); err != nil {
		t.Fatal(err)
	}
	fence := &pb.Fence{ClusterId: "production", Generation: 1, Term: 1, Participant: "seats"}
	ref := &pb.BranchRef{Id: "x", Attempt: &pb.Attempt{Generation: 1, Term: 1, Sequence: 1}, Participant: "seats", Digest: make([]byte, 16)}
	if _, err := p.server.Rollback(t.Context(), &pb.RollbackRequest{Fence: fence, Branch: ref}); err != nil {
		t.Fatal(err)
	}
	if err := p.Kill(); err != nil {
		t.Fatal(err)
	}

	if _, err := Run(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), "belongs to cluster production") {
		t.Errorf("data of a cluster in production: %v", err)
	}
}
