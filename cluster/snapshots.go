package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/logstore"
)

// snapshotStore wraps Raft's file store and makes its errors fatal. Raft alone would skip an unreadable snapshot
// and start from an older one, or from none.
type snapshotStore struct {
	store    privateSnapshots
	dir      string
	watchdog *logstore.Watchdog
	metrics  *metrics
	creating chan struct{}     // held during Create; capacity 1
	atStart  raft.SnapshotMeta // the newest snapshot when the store was opened, or zero
	// onConfiguration is called with the Raft configuration of each snapshot that is opened.
	onConfiguration func(index uint64, c raft.Configuration)
}

func openSnapshots(dataDir string, watchdog *logstore.Watchdog, metrics *metrics, log hclog.Logger) (*snapshotStore, error) {
	store, err := openPrivateSnapshots(dataDir, log)
	if err != nil {
		return nil, fmt.Errorf("snapshots: %w", err)
	}
	s := &snapshotStore{
		store: store, dir: store.dir, watchdog: watchdog, metrics: metrics,
		creating: make(chan struct{}, 1),
	}
	return s, s.check()
}

// privateSnapshots is Raft's file store with the modes of the other data files. Snapshots contain payloads, and Raft
// alone would let every user read them.
type privateSnapshots struct {
	*raft.FileSnapshotStore
	dir string
}

func openPrivateSnapshots(dataDir string, log hclog.Logger) (privateSnapshots, error) {
	dir := filepath.Join(dataDir, datadir.SnapshotsDir)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return privateSnapshots{}, err
	}
	store, err := raft.NewFileSnapshotStoreWithLogger(dataDir, retainSnapshots, log)
	return privateSnapshots{store, dir}, err
}

// Create implements raft.SnapshotStore.
func (p privateSnapshots) Create(version raft.SnapshotVersion, index, term uint64, configuration raft.Configuration,
	configurationIndex uint64, trans raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := p.FileSnapshotStore.Create(version, index, term, configuration, configurationIndex, trans)
	if err != nil {
		return nil, err
	}

	dir := filepath.Join(p.dir, sink.ID()+".tmp")
	err = cmp.Or(os.Chmod(dir, 0o700), os.Chmod(filepath.Join(dir, "meta.json"), 0o600), os.Chmod(filepath.Join(dir, "state.bin"), 0o600))
	if err != nil {
		return nil, errors.Join(err, sink.Cancel())
	}
	return sink, nil
}

// firstSnapshotCheck is the polling interval of takeFirstSnapshot.
const firstSnapshotCheck = time.Second

// check removes snapshots that a crash left half written or half deleted. It fails if the metadata of any other
// snapshot is missing or damaged.
func (s *snapshotStore) check() error {
	complete, err := s.List()
	entries, readErr := os.ReadDir(s.dir)
	if err := cmp.Or(err, readErr); err != nil {
		return fmt.Errorf("snapshots: %w", err)
	}
	if len(complete) > 0 {
		s.atStart = *complete[0]
	}
	for _, e := range entries {
		path := filepath.Join(s.dir, e.Name())
		meta, err := os.ReadFile(filepath.Join(path, "meta.json"))
		// Raft removes a snapshot only when there are retainSnapshots newer ones.
		removed := errors.Is(err, fs.ErrNotExist) && len(complete) == retainSnapshots
		if strings.HasSuffix(path, ".tmp") || removed {
			if err := os.RemoveAll(path); err != nil {
				return fmt.Errorf("snapshots: %w", err)
			}
		} else if err != nil || json.Unmarshal(meta, new(raft.SnapshotMeta)) != nil {
			return fmt.Errorf("%s is damaged: its meta.json cannot be read; %w", path, datadir.ErrReplace)
		}
	}
	return nil
}

// takeFirstSnapshot takes this process's first snapshot as soon as SnapshotThreshold is reached. Raft waits for
// SnapshotInterval first, so a node that restarts more often would never compact its log.
func (r *Replica) takeFirstSnapshot() {
	running := r.raft.Load()
	start := snapshotIndex(running)
	for r.sleep(firstSnapshotCheck) && snapshotIndex(running) == start {
		if r.applied() >= start+r.cfg.SnapshotThreshold {
			r.takeSnapshot("the first snapshot after startup failed; Raft will retry at the snapshot interval")
			return
		}
	}
}

// takeSnapshot takes a snapshot, and logs the warning if that fails.
func (r *Replica) takeSnapshot(warning string) {
	if err := r.await(context.Background(), func() error { return r.raft.Load().Snapshot().Error() }); err != nil {
		r.cfg.Logger.Warn(warning, "error", err)
	}
}

// snapshotRevocations takes a snapshot after each change of the policy. A restarted node has only the state of
// its snapshot until it hears from a leader, and must not accept a revoked token, or a revoked node as that leader.
func (r *Replica) snapshotRevocations() {
	consume(r.alive, r.revocations, func(struct{}) { r.takeSnapshot("the snapshot after a change of the policy failed") })
}

// Create implements raft.SnapshotStore. Raft names a snapshot by term, index and the current millisecond, and may
// create two at the same index. Create spaces them a millisecond apart, so that their names differ.
func (s *snapshotStore) Create(version raft.SnapshotVersion, index, term uint64, configuration raft.Configuration,
	configurationIndex uint64, trans raft.Transport,
) (sink raft.SnapshotSink, err error) {
	s.creating <- struct{}{}
	defer func() { <-s.creating }()
	time.Sleep(time.Millisecond)
	err = s.watchdog.Do(s.dir, fmt.Sprintf("create the snapshot at index %d", index), func() error {
		sink, err = s.store.Create(version, index, term, configuration, configurationIndex, trans)
		return err
	})
	if err != nil {
		return nil, err
	}
	return &snapshotSink{SnapshotSink: sink, store: s, file: filepath.Join(s.dir, sink.ID()), start: time.Now()}, nil
}

// List implements raft.SnapshotStore.
func (s *snapshotStore) List() (list []*raft.SnapshotMeta, err error) {
	err = s.watchdog.Do(s.dir, "list the snapshots", func() error { list, err = s.store.List(); return err })
	return list, err
}

// Open implements raft.SnapshotStore. It verifies the checksum of the whole file.
func (s *snapshotStore) Open(id string) (meta *raft.SnapshotMeta, r io.ReadCloser, err error) {
	err = logstore.Catch(func() error { meta, r, err = s.store.Open(id); return err })
	if err == nil {
		s.onConfiguration(meta.ConfigurationIndex, meta.Configuration)
		return meta, r, nil
	}
	file := filepath.Join(s.dir, id)
	if _, stat := os.Stat(file); errors.Is(err, fs.ErrNotExist) && errors.Is(stat, fs.ErrNotExist) {
		return nil, nil, err // deleted concurrently; Raft retries with a newer snapshot
	}
	err = fmt.Errorf("%s: open the snapshot: %w", file, err)
	s.watchdog.Fail(err)
	return nil, nil, err
}

// snapshotSyncBytes is how much of a snapshot is written between syncs. A single sync of tens of megabytes at
// the end would delay the next log sync by about 100 ms.
const snapshotSyncBytes = 1 << 20

// snapshotSink writes and measures one snapshot. Disk errors are fatal; a network error only cancels it.
type snapshotSink struct {
	raft.SnapshotSink
	store           *snapshotStore
	file            string
	start           time.Time
	written, synced int
}

func (s *snapshotSink) Write(p []byte) (n int, err error) {
	err = s.store.watchdog.Do(s.file, "write the snapshot", func() error {
		n, err = s.SnapshotSink.Write(p)
		if s.written += n; err == nil && s.written-s.synced >= snapshotSyncBytes {
			s.synced = s.written
			err = datadir.Sync(filepath.Join(s.file+".tmp", "state.bin"))
		}
		return err
	})
	return n, err
}

func (s *snapshotSink) Close() error {
	err := s.store.watchdog.Do(s.file, "finish the snapshot", s.SnapshotSink.Close)
	if err == nil {
		s.store.metrics.snapshot.Observe(time.Since(s.start).Seconds())
		s.store.metrics.snapshotBytes.Set(float64(s.written))
	}
	return err
}
