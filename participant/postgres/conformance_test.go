package postgres

import (
	"context"
	"errors"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/suite"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

func (b *fixture) harness() conformance.Harness {
	return conformance.Harness{
		Seed:  seed.Value,
		Open:  func(ctx context.Context) (resource.Manager, error) { return b.open(ctx, Options{}) },
		Crash: func() error { b.crash(); return nil },
		Work:  func(key string) []byte { return branchtest.Payload(addOne(key)) },
		Refused: func(key string) []byte {
			return branchtest.Payload(addOne(key), rows(1, "SELECT FROM counts WHERE key = 'never'"))
		},
		Effect: b.effect,
		CrashAtWrite: func(n int, a bool) {
			b.after = a
			b.countdown.Store(int64(n))
		},
		Exclusive: true,
		Schedules: 10, // each crash costs new connections
	}
}

func TestConformance(t *testing.T) {
	t.Parallel()
	conformance.Test(t, newFixture(t, server).harness())
}

// checkJournalConformance runs the journal and crash checks. The rest do not depend on the execution path.
func checkJournalConformance(t *testing.T, h conformance.Harness) {
	t.Helper()
	only := regexp.MustCompile(`^(prepare|commit|rollback|attempt|concurrent|crash|schedule|floor|forget)/`)
	r, err := suite.Run(t.Context(), suite.Config{Harness: (*suite.Harness)(&h), Only: only, Patience: branchtest.Patience})
	must(t, err)
	for _, c := range r.Checks {
		if c.Status == suite.Fail {
			t.Errorf("%+v", c)
		}
	}
}

// oneTripHarness returns a harness whose branches are prepared in one round trip.
func (b *fixture) oneTripHarness() conformance.Harness {
	h := b.harness()
	h.Schedules = 3 // TestConformance runs more
	h.Open = func(ctx context.Context) (resource.Manager, error) {
		return b.open(ctx, Options{prepareAtOnce: true})
	}
	h.Work = func(key string) []byte { return branchtest.Payload(addOneNoResult(key)) }
	h.Refused = func(key string) []byte {
		return branchtest.Payload(addOneNoResult(key), rows(1, "UPDATE counts SET n = 0 WHERE key = 'never'"))
	}
	return h
}

func TestConformanceInOneRoundTrip(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	checkJournalConformance(t, newFixture(t, server).oneTripHarness())
}

// This Work function has no result, and thus no overlay.
func TestConformanceOfAFunction(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	b := newFixture(t, server)
	h := b.harness()
	h.CrashAtWrite = nil
	h.Schedules = 3 // TestConformance runs more
	h.Open = func(ctx context.Context) (resource.Manager, error) {
		return b.open(ctx, Options{Work: func(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
			key, refused := strings.CutPrefix(string(w.Payload), "refuse:")
			_, err := tx.Exec(ctx, addOneNoResult(key).SQL, key)
			if err == nil && refused {
				err = abort.Errorf(pb.Reason_CONDITION, "refused")
			}
			return nil, err
		}})
	}
	h.Work = func(key string) []byte { return []byte(key) }
	h.Refused = func(key string) []byte { return []byte("refuse:" + key) }
	checkJournalConformance(t, h)
}

func TestConformanceWhenSerializable(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	b := newFixture(t, server)
	b.dsn += serializable
	h := b.harness()
	h.CrashAtWrite = nil
	h.Schedules = 2 // TestConformance runs more
	checkJournalConformance(t, h)
}

// endpointPair sends each call to one of two Stores at random.
type endpointPair [2]*store

func (e endpointPair) one() *store { return e[seed.Rand.IntN(2)] }

func (e endpointPair) Name() string { return e[0].Name() }

func (e endpointPair) Identity(ctx context.Context) (resource.Identity, error) {
	id, err := e[0].Identity(ctx)
	if err == nil {
		// Each endpoint's runtime calls Identity at startup.
		_, err = e[1].Identity(ctx)
	}
	return id, err
}

// Bind binds both, as their first requests would.
func (e endpointPair) Bind(ctx context.Context, b resource.Binding) error {
	return errors.Join(e[0].Bind(ctx, b), e[1].Bind(ctx, b))
}

func (e endpointPair) Prepare(ctx context.Context, w participant.Work) (resource.Vote, error) {
	return e.one().Prepare(ctx, w)
}

func (e endpointPair) Commit(ctx context.Context, r resource.Ref) (resource.Settlement, error) {
	return e.one().Commit(ctx, r)
}

func (e endpointPair) Rollback(ctx context.Context, r resource.Ref) (resource.Settlement, error) {
	return e.one().Rollback(ctx, r)
}

func (e endpointPair) Held(ctx context.Context) ([]resource.PreparedBranch, error) {
	return e.one().Held(ctx)
}

func (e endpointPair) Finished(ctx context.Context, limit int) ([]resource.Ref, error) {
	return e.one().Finished(ctx, limit)
}

func (e endpointPair) Forget(ctx context.Context, floor rpc.Attempt, refs []resource.Ref) error {
	return e.one().Forget(ctx, floor, refs)
}

// Two endpoints behave as one participant. Only the first prepares statements on first use.
func TestConformanceOfTwoEndpoints(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	b := newFixture(t, server)
	h := b.oneTripHarness()
	h.CrashAtWrite = nil // the writes are the same
	var second *store
	h.Open = func(ctx context.Context) (resource.Manager, error) {
		first, err := b.open(ctx, Options{prepareAtOnce: true})
		if err != nil {
			return nil, err
		}
		second, err = b.openIn(ctx, b.proc, Options{})
		return endpointPair{first, second}, err
	}
	h.Crash = func() error {
		b.crash()
		second.Close()
		return nil
	}
	checkJournalConformance(t, h)
}

// Every crash kills the server as well as the Store, and the server recovers from its WAL.
func TestConformanceWhenTheServerIsKilled(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	p := exclusiveServer(t, fast)
	b := newFixture(t, p)
	h := b.oneTripHarness()
	h.CrashAtWrite = nil
	h.Crash = func() error {
		b.proc.kill()
		err := p.Kill()
		b.store.Close()
		b.conn = nil
		return errors.Join(err, p.Restart(t.Context()))
	}
	checkJournalConformance(t, h)
}
