package kv

import (
	"cmp"
	"flag"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/cockroachdb/pebble/v2/vfs"
	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

func TestMain(m *testing.M) {
	flag.Parse()
	if flag.Lookup("test.bench").Value.String() == "" { // the benchmark measures real syncs
		ramdisk.Use()
	}
	m.Run()
}

// newStore returns a store on a simulated disk. Unless o sets Fatal, its fatal errors fail the test.
func newStore(t testing.TB, o Options) *kvStore {
	t.Helper()
	o.fs = cmp.Or[vfs.FS](o.fs, vfs.NewCrashableMem())
	if o.Work == nil {
		o.Work = Operations
	}
	if o.Fatal == nil {
		o.Fatal = func(err error) { t.Errorf("fatal: %v", err) }
	}
	o.Dir = testPath
	s, err := open(o)
	must(t, err)
	t.Cleanup(func() { must(t, s.Close()) })
	return s
}

const (
	testPath = "/store"
	// smallMemTable makes Open cheap, for tests that open many stores.
	smallMemTable = 32 << 10
)

// afterCrash returns a copy of the disk of s, as a power loss would leave it. s keeps running.
func afterCrash(s *kvStore) vfs.FS { return s.options.fs.(*vfs.MemFS).CrashClone(vfs.CrashCloneCfg{}) }

// newPath returns a path on the real file system.
func newPath(t testing.TB) string { return filepath.Join(t.TempDir(), "store") }

func must(t rapid.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func attempt(n uint64) rpc.Attempt { return rpc.Attempt{Generation: 1, Term: 1, Sequence: n} }

// work returns a branch whose attempt and priority are n.
func work(id string, n uint64, payload string) participant.Work {
	return participant.Work{
		Ref:      resource.Ref{ID: id, Attempt: attempt(n), Digest: fsm.DigestOf([]byte(payload))},
		Priority: attempt(n), Payload: []byte(payload),
	}
}

func ops(list ...string) string { return `{"ops":[` + strings.Join(list, ",") + `]}` }

func add(key string, n int) string { return fmt.Sprintf(`{"op":"add","key":%q,"delta":%d}`, key, n) }
func get(key string) string        { return fmt.Sprintf(`{"op":"get","key":%q}`, key) }
func put(key, value string) string {
	return fmt.Sprintf(`{"op":"put","key":%q,"value":%s}`, key, value)
}

func mustPrepare(t testing.TB, s *kvStore, w participant.Work) resource.Vote {
	t.Helper()
	return wantVote(t, s, w, pb.Vote_VOTE_PREPARED, 0)
}

func mustAbort(t testing.TB, s *kvStore, w participant.Work, code pb.Reason_Code) resource.Vote {
	t.Helper()
	return wantVote(t, s, w, pb.Vote_VOTE_ABORTED, code)
}

func wantVote(t testing.TB, s *kvStore, w participant.Work, kind pb.Vote, code pb.Reason_Code) resource.Vote {
	t.Helper()
	v, err := s.Prepare(t.Context(), w)
	if err != nil || v.Kind != kind || v.Code != code {
		t.Fatalf("prepare %s: %+v, %v; want %v (%v)", w.ID, v, err, kind, code)
	}
	return v
}

func commit(t testing.TB, s *kvStore, w participant.Work) {
	t.Helper()
	if got, err := s.Commit(t.Context(), w.Ref); err != nil || got != resource.Done {
		t.Fatalf("commit %s: %v, %v", w.ID, got, err)
	}
}

func rollback(t testing.TB, s *kvStore, w participant.Work) {
	t.Helper()
	if got, err := s.Rollback(t.Context(), w.Ref); err != nil || got != resource.Done {
		t.Fatalf("rollback %s: %v, %v", w.ID, got, err)
	}
}

// runTx commits a one-branch transaction.
func runTx(t testing.TB, s *kvStore, w participant.Work) resource.Vote {
	t.Helper()
	v := mustPrepare(t, s, w)
	commit(t, s, w)
	return v
}

// value returns the committed value as JSON, or "" if there is none.
func value(t testing.TB, s *kvStore, key string) string {
	t.Helper()
	r, err := s.Read(t.Context(), &pb.ReadRequest{Keys: []string{key}, Stale: true})
	must(t, err)
	return string(r.Items[0].ValueJson)
}

// number returns the integer of item, or 0 if it does not exist.
func number(t testing.TB, item *pb.KeyValue) int64 {
	t.Helper()
	n, err := strconv.ParseInt(string(item.GetValueJson()), 10, 64)
	if err != nil && item.GetExists() {
		t.Error(err)
	}
	return n
}

// async calls f in a goroutine, and returns once all goroutines are blocked. It needs virtual time.
func async[T any](f func() T) <-chan T {
	result := make(chan T, 1)
	go func() { result <- f() }()
	synctest.Wait()
	return result
}

// errorOf returns the error of a call.
func errorOf(_ any, err error) error { return err }

// stats holds a store's counters.
type stats struct {
	Writes, Syncs uint64 // durable updates since Open, and the syncs that they needed
	Locks         int    // one per branch and key
	Held          int    // prepared branches
}

// Stats returns the current counters.
func (s *kvStore) Stats() stats {
	s.locks.mu.Lock()
	held := len(s.locks.prepared)
	s.locks.mu.Unlock()
	return stats{Writes: s.Writes.Load(), Syncs: s.Syncs.Load(), Locks: s.Locks(), Held: held}
}

// Locks returns the number of locks held, one per branch and key.
func (s *kvStore) Locks() int { return s.locks.size() }
