// Package branchtest builds branches for the SQL participants and sends them to a resource manager, without a cluster.
// It is not public: its API may change in any release.
package branchtest

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Patience bounds each call. It is long enough for a busy machine.
const Patience = 2 * time.Minute

// Context returns a context that is canceled after Patience or when the test and its cleanup have ended.
func Context(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	t.Cleanup(cancel)
	return ctx
}

// Must fails the test if err is not nil.
func Must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Statement is a statement in a payload.
type Statement struct {
	SQL  string `json:"sql"`
	Args []any  `json:"args,omitempty"`
	Rows *int   `json:"rows,omitempty"`
}

// SQL returns a statement that may affect any number of rows.
func SQL(text string, args ...any) Statement { return Statement{text, args, nil} }

// Rows returns a statement that must affect or return n rows.
func Rows(n int, text string, args ...any) Statement { return Statement{text, args, &n} }

// Payload encodes the statements.
func Payload(list ...Statement) []byte {
	text, err := json.Marshal(map[string]any{"statements": append([]Statement{}, list...)})
	if err != nil {
		panic(err) // the arguments are strings and numbers
	}
	return text
}

// Raw returns a branch with attempt 1.1.n and any payload.
func Raw(id string, n uint64, payload string) resource.Work {
	a := rpc.Attempt{Generation: 1, Term: 1, Sequence: n}
	return resource.Work{Ref: resource.Ref{ID: id, Attempt: a, Digest: fsm.DigestOf([]byte(payload))}, Priority: a, Payload: []byte(payload)}
}

// Work returns a branch with attempt 1.1.n that executes the statements.
func Work(id string, n uint64, list ...Statement) resource.Work {
	return Raw(id, n, string(Payload(list...)))
}

var sequence atomic.Uint64

// Next is Work with a new id and attempt.
func Next(list ...Statement) resource.Work { return NextRaw(string(Payload(list...))) }

// NextRaw is Raw with a new id and attempt.
func NextRaw(payload string) resource.Work {
	n := sequence.Add(1)
	return Raw(fmt.Sprint("next-", n), n, payload)
}

// Binding is that of the first leader of the cluster c1.
var Binding = resource.Binding{ClusterID: "c1", Generation: 1, Term: 1}

// Bind binds rm to the cluster c1.
func Bind(t testing.TB, rm resource.Manager) {
	t.Helper()
	Must(t, rm.Bind(Context(t), Binding))
}

// Vote returns the vote on w.
func Vote(t testing.TB, rm resource.Manager, w resource.Work) resource.Vote {
	t.Helper()
	v, err := rm.Prepare(Context(t), w)
	if err != nil {
		t.Fatalf("Prepare of %s (%s): %v", w.ID, w.Payload, err)
	}
	return v
}

// MustPrepare checks that the vote on w is PREPARED, and returns its result.
func MustPrepare(t testing.TB, rm resource.Manager, w resource.Work) string {
	t.Helper()
	v := Vote(t, rm, w)
	if v.Kind != pb.Vote_VOTE_PREPARED {
		t.Fatalf("Prepare of %s (%s) voted %v (%v: %s)", w.ID, w.Payload, v.Kind, v.Code, v.Message)
	}
	return string(v.Result)
}

// MustAbort checks that the vote on w is ABORTED with code and that its message contains the texts.
func MustAbort(t testing.TB, rm resource.Manager, w resource.Work, code pb.Reason_Code, texts ...string) {
	t.Helper()
	v := Vote(t, rm, w)
	missing := func(text string) bool { return !strings.Contains(v.Message, text) }
	if v.Kind != pb.Vote_VOTE_ABORTED || v.Code != code || slices.ContainsFunc(texts, missing) {
		t.Errorf("Prepare of %s (%s) voted %v (%v: %s), want ABORTED (%v: %q)", w.ID, w.Payload, v.Kind, v.Code, v.Message, code, texts)
	}
}

// Settle is the Commit or Rollback of a resource manager.
type Settle = func(context.Context, resource.Ref) (resource.Settlement, error)

// MustSettle checks the result of settling w.
func MustSettle(t testing.TB, settle Settle, w resource.Work, want pb.Settled) {
	t.Helper()
	if st, err := settle(Context(t), w.Ref); err != nil || st.Settled != want {
		t.Errorf("%s is settled as %v (%s), %v; want %v", w.ID, st.Settled, st.Message, err, want)
	}
}

// MustSettleSoon is MustSettle, but retries transient errors as the runtime does.
func MustSettleSoon(t testing.TB, settle Settle, w resource.Work, want pb.Settled) {
	t.Helper()
	MustSettle(t, func(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
		return RetryTransient(ctx, func() (resource.Settlement, error) { return settle(ctx, ref) })
	}, w, want)
}

// RetryTransient repeats a call a few times while its error is transient.
func RetryTransient[T any](ctx context.Context, call func() (T, error)) (T, error) {
	for try := 1; ; try++ {
		result, err := call()
		if !participant.IsTransient(err) || try == 10 || retry.Sleep(ctx, 20*time.Millisecond) != nil {
			return result, err
		}
	}
}

// MustRun prepares and commits w, and returns its result.
func MustRun(t testing.TB, rm resource.Manager, w resource.Work) string {
	t.Helper()
	result := MustPrepare(t, rm, w)
	MustSettle(t, rm.Commit, w, pb.Settled_SETTLED_DONE)
	return result
}

// MustHold checks that exactly these branches are prepared.
func MustHold(t testing.TB, rm resource.Manager, want ...resource.Work) {
	t.Helper()
	got, err := rm.Held(Context(t))
	if err != nil || !slices.EqualFunc(got, want, func(b resource.PreparedBranch, w resource.Work) bool { return b.Ref == w.Ref }) {
		t.Errorf("Held = %v, %v; want %v", got, err, want)
	}
}

// MustBeTransient checks that err is transient and contains text.
func MustBeTransient(t testing.TB, err error, text string) {
	t.Helper()
	if !participant.IsTransient(err) || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want a transient error with %q", err, text)
	}
}

// Instance returns the only instance that a new connection of rm reaches.
func Instance(t testing.TB, rm resource.Manager) *pb.Instance {
	t.Helper()
	resp, err := rm.(agent.FailoverDatabase).ListInstances(Context(t), &pb.ListInstancesRequest{Reconnect: true})
	if err != nil || len(resp.GetInstances()) != 1 {
		t.Fatalf("ListInstances = %v, %v; want one instance", resp, err)
	}
	return resp.GetInstances()[0]
}

// Admit does what a leader does with a server that has lost nothing: it admits it in the next epoch, for the cluster of b.
// From then on, rm uses no other instance, so a restart of the server needs another Admit.
func Admit(t testing.TB, rm resource.Manager, b resource.Binding) {
	t.Helper()
	db := rm.(agent.FailoverDatabase)
	found := Instance(t, rm)
	db.Use(found.GetName())
	Must(t, db.Admit(Context(t), agent.Admission{Binding: b, Instance: found.GetName(), Epoch: found.GetEpoch() + 1, Watermark: found.GetWatermark()}))
}
