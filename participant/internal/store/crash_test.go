package store

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/concordat-tx/concordat/participant/internal/journalpb"
	"github.com/concordat-tx/concordat/participant/resource"
)

// TestPowerLoss clones the disk at random writes, keeping part of the unsynced data. Every clone must contain
// all acknowledged updates.
func TestPowerLoss(t *testing.T) {
	type state struct {
		disk          *vfs.MemFS
		before, after string // contents without and with the batch in flight
		op            errorfs.Op
	}
	var (
		mu            sync.Mutex // guards the variables below
		before, after string
		states        []state
		moments       = rand.New(rand.NewPCG(3, 4)) // picks the crash points and the amount lost
		armed         bool
	)
	disk := initDisk(t, vfs.NewCrashableMem())
	watched := errorfs.Wrap(disk, errorfs.InjectorFunc(func(op errorfs.Op) error {
		mu.Lock()
		defer mu.Unlock()
		first := !slices.ContainsFunc(states, func(s state) bool { return s.op.Kind == op.Kind }) // some kinds are rare
		if armed && op.Kind.ReadOrWrite() == errorfs.OpIsWrite && (first || moments.IntN(8) == 0) {
			clone := disk.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: moments.IntN(3) * 50, RNG: moments})
			states = append(states, state{clone, before, after, op})
		}
		return nil
	}))
	s := mustOpen(t, testOptions(watched))
	random := rand.New(rand.NewPCG(1, 2))
	model := map[string]string{}
	for n := range 150 {
		var batch []string
		for range 3 {
			id := fmt.Sprintf("k%02d", random.IntN(12))
			delete(model, id)
			if random.IntN(4) > 0 {
				model[id] = fmt.Sprintf("%d%s", n, strings.Repeat("v", random.IntN(1500)))
				id += "=" + model[id]
			}
			batch = append(batch, id)
		}
		var all []string
		for _, id := range slices.Sorted(maps.Keys(model)) {
			all = append(all, id+"="+model[id])
		}
		mu.Lock()
		after = strings.Join(all, " ")
		armed = true
		mu.Unlock()
		must(t, put(s, batch...))
		mu.Lock()
		before = after
		mu.Unlock()
	}
	mu.Lock()
	armed = false
	mu.Unlock()
	kinds := map[errorfs.OpKind]int{}
	for _, c := range states {
		kinds[c.op.Kind]++
		for crash := range 2 { // the second crash directly follows the restart
			s, err := Open(dir, testOptions(c.disk))
			if err != nil {
				t.Fatalf("%s %s: %v", c.op.Path, opName(c.op), err)
			}
			if got := contents(t, s); got != c.before && got != c.after {
				t.Fatalf("%s %s, crash %d: %.300s, want %.300s or %.300s", c.op.Path, opName(c.op), crash, got, c.before, c.after)
			}
			next := c.disk.CrashClone(vfs.CrashCloneCfg{})
			must(t, s.Close())
			c.disk = next
		}
	}
	t.Logf("%d states, by operation: %v", len(states), kinds)
	for _, kind := range []errorfs.OpKind{errorfs.OpCreate, errorfs.OpRemove, errorfs.OpReuseForWrite, errorfs.OpFileWrite, errorfs.OpFileSyncData} {
		if kinds[kind] == 0 {
			t.Errorf("no state at an operation of kind %v", kind)
		}
	}
}

func opName(op errorfs.Op) string { return fmt.Sprintf("operation %d at %d", op.Kind, op.Offset) }

// TestFailedWriteIsFinal fails each disk write in turn, including Pebble's background writes. The failure must
// be fatal, and all acknowledged updates must survive the restart (P15).
func TestFailedWriteIsFinal(t *testing.T) {
	broken := errors.New("the disk is broken")
	record := func(n int) string { return fmt.Sprintf("k%02d=%s", n, strings.Repeat("v", 1000)) }
	for n := int32(0); ; n++ {
		disk := initDisk(t, vfs.NewCrashableMem())
		inject := errorfs.OnIndex(-1)
		fatal := make(chan error)
		done := make(chan error)
		o := testOptions(errorfs.Wrap(disk, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if op.Kind.ReadOrWrite() == errorfs.OpIsWrite && op.Kind != errorfs.OpFileClose && inject.MaybeError(op) != nil {
				return broken
			}
			return nil
		})))
		o.Fatal = func(err error) { fatal <- err; select {} } // the process is dead
		s, err := Open(dir, o)
		must(t, err)
		inject.Store(n)
		var acked atomic.Int32
		go func() {
			for i := range 40 {
				if put(s, record(i)) != nil {
					return
				}
				acked.Add(1)
			}
			done <- s.Close()
		}()
		select {
		case err = <-fatal:
			if !strings.Contains(err.Error(), broken.Error()) || !strings.HasPrefix(err.Error(), dir) {
				t.Errorf("write %d: %v", n, err)
			}
		case err = <-done:
			if err != nil || n < 50 {
				t.Errorf("closed after %d writes: %v", n, err)
			}
			return
		}
		again := mustOpen(t, testOptions(disk.CrashClone(vfs.CrashCloneCfg{})))
		got := contents(t, again)
		for i := range int(acked.Load()) {
			if !strings.Contains(got, record(i)) {
				t.Errorf("write %d: change %d is lost", n, i)
			}
		}
		must(t, again.Close())
	}
}

// killedStore returns the disk of a store that was killed, and the store's contents.
func killedStore(t *testing.T) (*vfs.MemFS, string) {
	t.Helper()
	disk := initDisk(t, vfs.NewCrashableMem())
	s := mustOpen(t, testOptions(disk))
	for i := range 30 {
		must(t, put(s, fmt.Sprintf("k%d=%s", i%10, strings.Repeat("v", 1000+i))))
	}
	// During a flush or compaction, the manifest may end in a record that has no mark yet.
	for m := s.db.Metrics(); m.Flush.NumInProgress+m.Compact.NumInProgress > 0; m = s.db.Metrics() {
		time.Sleep(time.Millisecond) // paces the polling
	}
	return cloneAll(disk), contents(t, s)
}

// cloneAll copies disk with its unsynced data.
func cloneAll(disk *vfs.MemFS) *vfs.MemFS {
	return disk.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(1, 1))})
}

// copyWith copies disk, passing one file through change. If change returns nil, the file is omitted.
func copyWith(t *testing.T, disk *vfs.MemFS, name string, change func(b []byte) []byte) *vfs.MemFS {
	t.Helper()
	copied := cloneAll(disk)
	path := dir + "/" + name
	must(t, copied.Remove(path))
	if b := change(readFile(t, disk, name)); b != nil {
		f, err := copied.Create(path, vfs.WriteCategoryUnspecified)
		must(t, err)
		_, err = f.Write(b)
		must(t, errors.Join(err, f.Close()))
	}
	return copied
}

func readFile(t *testing.T, disk *vfs.MemFS, name string) []byte {
	t.Helper()
	f, err := disk.Open(dir + "/" + name)
	must(t, err)
	b, err := io.ReadAll(f)
	must(t, errors.Join(err, f.Close()))
	return b
}

// isHarmless reports whether a damaged store opens. It must either have all its records or return ErrCorrupt.
func isHarmless(t *testing.T, disk *vfs.MemFS, want, what string) bool {
	t.Helper()
	s, err := Open(dir, testOptions(disk))
	if err != nil {
		if !errors.Is(err, ErrCorrupt) || !strings.HasPrefix(err.Error(), "open "+dir+": "+dir) {
			t.Errorf("%s: %v", what, err)
		}
		return false
	}
	if got := contents(t, s); got != want {
		t.Errorf("%s: opened with %d bytes of records, want %d", what, len(got), len(want))
	}
	_ = s.Close()
	return true
}

func TestEveryFlippedBitIsNoticedOrHarmless(t *testing.T) {
	disk, want := killedStore(t)
	list, err := disk.List(dir)
	must(t, err)
	for _, name := range list {
		used := len(bytes.TrimRight(readFile(t, disk, name), "\x00"))
		detected := 0
		for at := 0; at < used; at += 1 + used/60 {
			copied := copyWith(t, disk, name, func(b []byte) []byte { b[at] ^= 1 << (at % 8); return b })
			if !isHarmless(t, copied, want, fmt.Sprintf("%s, bit %d of byte %d", name, at%8, at)) {
				detected++
			}
		}
		t.Logf("%s: %d bytes, %d flips detected", name, used, detected)
	}
}

// Open fails if a truncated or missing file would lose data (P15).
func TestTruncatedFile(t *testing.T) {
	disk, want := killedStore(t)
	list, err := disk.List(dir)
	must(t, err)
	detected := map[string]int{} // by kind of file; some are obsolete
	for _, name := range list {
		used := len(bytes.TrimRight(readFile(t, disk, name), "\x00"))
		for _, size := range []int{-1, 0, used / 2, used - 1} {
			copied := copyWith(t, disk, name, func(b []byte) []byte {
				if size < 0 {
					return nil
				}
				return b[:min(size, len(b))]
			})
			if !isHarmless(t, copied, want, fmt.Sprintf("%s with %d bytes", name, size)) {
				detected[strings.Trim(name, "0123456789")]++
			}
		}
	}
	if detected[".log"] == 0 || detected[".sst"] == 0 || detected["MANIFEST-"] < 4 {
		t.Errorf("detected: %v", detected)
	}
}

// The cluster registers the incarnation, and would refuse a store that came back with another.
func TestIdentitySurvivesAPowerLoss(t *testing.T) {
	disk := initDisk(t, vfs.NewCrashableMem())
	s := mustOpen(t, testOptions(disk))
	again := mustOpen(t, testOptions(disk.CrashClone(vfs.CrashCloneCfg{})))
	if again.incarnation != s.incarnation {
		t.Errorf("the incarnation was %s, and is %s", s.incarnation, again.incarnation)
	}
}

// The kernel may write the marks or the directory first. In neither case may a mark name a missing file, or more of it
// than is durable: Open would take that for damage.
func TestMarksAreNeverAheadOfTheirFiles(t *testing.T) {
	const path = dir + "/MANIFEST-999999"
	for name, sync := range map[string]func(vfs.File) error{"Sync": vfs.File.Sync, "SyncData": vfs.File.SyncData} {
		disk := initDisk(t, vfs.NewCrashableMem())
		s := mustOpen(t, testOptions(disk))
		mustSurvive := func(after string) {
			t.Helper()
			again, err := Open(dir, testOptions(disk.CrashClone(vfs.CrashCloneCfg{})))
			if err != nil {
				t.Fatalf("%s, after %s: %v", name, after, err)
			}
			must(t, again.Close())
		}

		f, err := s.disk.Create(path, manifestCategory)
		must(t, err)
		_, err = f.Write([]byte("content"))
		must(t, errors.Join(err, sync(f), f.Close(), s.disk.marks.Sync()))
		mustSurvive("the first mark")

		must(t, s.disk.Remove(path))
		parent, err := disk.OpenDir(dir)
		must(t, err)
		must(t, errors.Join(parent.Sync(), parent.Close()))
		mustSurvive("the removal")
	}
}

// A record that is taken for a missing one would lose a vote or a fence.
func TestUndecodableRecordStopsOpen(t *testing.T) {
	for name, damage := range map[string]func(*Tx) error{
		"journal":     func(tx *Tx) error { return tx.set(spaceJournal, "a", []byte{0xFF}) },
		"binding":     func(tx *Tx) error { return tx.set(spaceMeta, keyBinding, []byte{0xFF}) },
		"incarnation": func(tx *Tx) error { return tx.set(spaceMeta, keyIncarnation, nil) },
	} {
		o := testOptions(initDisk(t, vfs.NewMem()))
		s := mustOpen(t, o)
		must(t, errors.Join(put(s, "a=1"), s.update(damage, func() {}), s.Close()))
		if _, err := Open(dir, o); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// P15. The update may have written a part of its changes to the batch.
func TestFatalUpdateWritesNothing(t *testing.T) {
	o := testOptions(initDisk(t, vfs.NewMem()))
	s := mustOpen(t, o)
	err := s.update(func(tx *Tx) error {
		return errors.Join(tx.putRecord("a", Record{TCC: &journalpb.Reservations{Key: "1"}}), ErrCorrupt)
	}, func() {})

	read := func(*Tx) error { return nil }
	_, identityErr := s.Identity(t.Context())
	_, heldErr := s.Held(t.Context())
	for i, err := range []error{err, put(s, "b=1"), s.View(read), s.Latest(read), identityErr, heldErr} {
		if !errors.Is(err, ErrCorrupt) {
			t.Errorf("call %d: %v", i, err)
		}
	}

	must(t, s.Close())
	if got := contents(t, mustOpen(t, o)); got != "" {
		t.Errorf("the store has %s", got)
	}
}

// failingSyncs wraps disk, so that the syncs of the files whose names have the suffix fail.
func failingSyncs(disk vfs.FS, suffix string) vfs.FS {
	return errorfs.Wrap(disk, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileSyncData && strings.HasSuffix(op.Path, suffix) {
			return errorfs.ErrInjected
		}
		return nil
	}))
}

func TestOpenFailsIfItCannotStoreTheIdentity(t *testing.T) {
	if _, err := Open(dir, testOptions(failingSyncs(initDisk(t, vfs.NewMem()), ".log"))); !errors.Is(err, ErrWrite) {
		t.Errorf("got %v", err)
	}
}

// If the mark came back after a power loss, Open would miss the file.
func TestFileStaysIfItsMarkCannotBeCleared(t *testing.T) {
	const path = dir + "/999999.log"
	for name, drop := range map[string]func(*disk) error{
		"Remove": func(d *disk) error { return d.Remove(path) },
		"ReuseForWrite": func(d *disk) error {
			_, err := d.ReuseForWrite(path, path+".new", logCategory)
			return err
		},
	} {
		s := mustOpen(t, testOptions(failingSyncs(initDisk(t, vfs.NewMem()), marksName)))
		f, err := s.disk.Create(path, logCategory)
		must(t, err)
		must(t, f.Close())

		err = drop(&s.disk)
		if _, missing := s.disk.Stat(path); err == nil || missing != nil || s.Failure() == nil {
			t.Errorf("%s: %v; the file: %v; the store: %v", name, err, missing, s.Failure())
		}
	}
}

func TestUndecodableRecordIsNotOverwritten(t *testing.T) {
	for name, change := range map[string]func(*Store) error{
		"UpdateRecord": func(s *Store) error {
			return s.UpdateRecord("a", func(*Tx, *Record) (bool, error) { return true, nil }, func() {})
		},
		"Forget": func(s *Store) error { return s.Forget(t.Context(), resource.Attempt{}, []resource.Ref{{ID: "a"}}) },
	} {
		s := mustOpen(t, testOptions(initDisk(t, vfs.NewMem())))
		must(t, put(s, "a="+strings.Repeat("v", maxCachedBytes)))
		must(t, s.update(func(tx *Tx) error { return tx.set(spaceJournal, "a", []byte{0xFF}) }, func() {}))
		if err := change(s); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A record that is taken for a missing one would let a rollback succeed without undoing its branch.
func TestUnreadableRecordIsNotMissing(t *testing.T) {
	var broken atomic.Bool
	o := testOptions(errorfs.Wrap(initDisk(t, vfs.NewMem()), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if broken.Load() && op.Kind == errorfs.OpFileReadAt {
			return errors.New("the disk is broken")
		}
		return nil
	})))
	s := mustOpen(t, o)
	must(t, errors.Join(put(s, "a=1"), s.db.Flush()))

	broken.Store(true)
	err := s.View(func(tx *Tx) error {
		_, err := tx.Record("a")
		return err
	})
	if !errors.Is(err, ErrCorrupt) {
		t.Errorf("got %v", err)
	}
}
