package backup

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// example returns a backup of 200 finished transactions and the summary that it should have.
func example(t *testing.T) ([]byte, Summary) {
	commands := []*fsmpb.Command{{Kind: &fsmpb.Command_Establish{Establish: &fsmpb.Establish{ClusterId: "c1"}}}}
	for i := range 200 {
		commands = append(commands, &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{Id: fmt.Sprint("order-", i)}}})
	}
	entry, err := fsm.EncodeBatch(1, commands)
	m := fsm.New()
	if err == nil {
		_, err = m.Apply(7, 1, entry)
	}
	want := Summary{ClusterID: "c1", Generation: 1, Index: 7, CreatedAt: time.Unix(1_800_000_000, 0).UTC()}
	_, want.StateHash = m.Snapshot().Hash()
	var file bytes.Buffer
	if err == nil {
		err = Write(&file, m.Snapshot(), want.CreatedAt)
	}
	if err != nil {
		t.Fatal(err)
	}
	return file.Bytes(), want
}

func TestBackupIsTheCompressedState(t *testing.T) {
	file, want := example(t)
	if m, got, err := Read(bytes.NewReader(file)); err != nil || got != want || m.Txn("order-199") == nil {
		t.Fatalf("Read = %+v, %v; want %+v", got, err, want)
	}
	z, err := gzip.NewReader(bytes.NewReader(file))
	if err != nil {
		t.Fatal(err)
	}
	content, err := io.ReadAll(z)
	if hash := fmt.Sprintf("%x", sha256.Sum256(content)); err != nil || hash != want.StateHash || len(file) > len(content)/2 {
		t.Errorf("%d bytes expand to %d with the hash %s, %v", len(file), len(content), hash, err)
	}
}

func TestDamageIsDetected(t *testing.T) {
	file, _ := example(t)
	const unprotected = 10 // the fixed part of a gzip header, with the time
	for i := range file {
		if _, _, err := Read(bytes.NewReader(file[:i])); err == nil {
			t.Errorf("accepted the first %d of %d bytes", i, len(file))
		}
	}
	for _, i := range []int{0, unprotected, unprotected + len(commentPrefix), len(file) / 2, len(file) - 1} {
		damaged := bytes.Clone(file)
		damaged[i] ^= 1
		if _, _, err := Read(bytes.NewReader(damaged)); err == nil {
			t.Errorf("accepted a flipped bit in byte %d of %d", i, len(file))
		}
	}
}

// A node that was started before the restore has an identity, but nothing to lose.
func TestRestoreAfterAStartWithoutACluster(t *testing.T) {
	file, _ := example(t)
	path := t.TempDir()
	dir, err := datadir.Open(path, "n1")
	if err != nil {
		t.Fatal(err)
	}
	m, _, err := Read(bytes.NewReader(file))
	if err = errors.Join(err, dir.Close(), Restore(m, path, "n1", "")); err != nil {
		t.Fatal(err)
	}
	if err := Restore(m, path, "n1", ""); err == nil || !strings.Contains(err.Error(), "holds the data of a node") {
		t.Errorf("a second restore: %v", err)
	}
}

func TestRestoreRefusesARevokedNode(t *testing.T) {
	file, _ := example(t)
	m, _, err := Read(bytes.NewReader(file))
	if err != nil {
		t.Fatal(err)
	}
	policy := m.Policy().Clone()
	policy.Revoked = []string{"node/n1"}
	entry, err := fsm.EncodeBatch(1, []*fsmpb.Command{policy.Command()})
	if _, applyErr := m.Apply(8, 1, entry); err != nil || applyErr != nil {
		t.Fatal(err, applyErr)
	}
	path := filepath.Join(t.TempDir(), "data")
	err = Restore(m, path, "n1", "")
	if _, missing := os.Stat(path); err == nil || !strings.Contains(err.Error(), "node/n1 is revoked") || missing == nil {
		t.Errorf("Restore: %v; its directory: %v", err, missing)
	}
	if err := Restore(m, path, "n2", ""); err != nil {
		t.Error(err)
	}
}

// point returns the state of a restore point with the database "bank".
func point(t *testing.T) *fsm.Machine {
	file, _ := example(t)
	m, _, err := Read(bytes.NewReader(file))
	if err != nil {
		t.Fatal(err)
	}
	register := &fsmpb.RegisterParticipant{Name: "bank", Endpoints: []string{"host:1"}, Incarnation: "old"}
	entry, err := fsm.EncodeBatch(1, []*fsmpb.Command{{Kind: &fsmpb.Command_RegisterParticipant{RegisterParticipant: register}}})
	if _, applyErr := m.Apply(8, 1, entry); err != nil || applyErr != nil {
		t.Fatal(err, applyErr)
	}
	return m
}

// The databases change only after all checks, the directory only after the databases, and only a repetition may find it in use.
func TestRestorePoint(t *testing.T) {
	path := t.TempDir()
	for _, step := range []struct {
		name, node, database, incarnation string
		databaseErr                       error
		changesDatabase, succeeds         bool
	}{
		{"an invalid node", "n1#7", "bank", "new", nil, false, false},
		{"a database that fails", "n1", "bank", "new", errors.New("down"), true, false},
		{"the return", "n1", "bank", "new", nil, true, true},
		{"its repetition", "n1", "bank", "new", nil, false, true},
		{"another node", "n2", "bank", "new", nil, false, false},
		{"another incarnation", "n1", "bank", "newer", nil, false, false},
		{"another database", "n1", "shop", "new", nil, false, false},
	} {
		changed := false
		err := RestorePoint(point(t), map[string]string{step.database: step.incarnation}, path, step.node, "", func() error {
			changed = true
			return step.databaseErr
		})
		if changed != step.changesDatabase || (err == nil) != step.succeeds {
			t.Errorf("%s: %v; the database has changed: %t", step.name, err, changed)
		}
	}
}

// The participants still belong to the original cluster, which may be running.
func TestRestoredClusterKnowsNoEndpoints(t *testing.T) {
	for name, restore := range map[string]func(path string) error{
		"backup": func(path string) error { return Restore(point(t), path, "n1", "") },
		"point": func(path string) error {
			return RestorePoint(point(t), nil, path, "n1", "", func() error { return nil })
		},
	} {
		path := t.TempDir()
		restoreErr := restore(path)
		stored, err := cluster.ReadState(path)
		if err := errors.Join(restoreErr, err); err != nil {
			t.Fatal(err)
		}
		if p := stored.Machine.Participant("bank"); len(p.Endpoints) > 0 || stored.Machine.Generation() != 2 {
			t.Errorf("%s: generation %d has %+v", name, stored.Machine.Generation(), p)
		}
	}
}

// Damaged data may still be newer than the backup.
func TestRestoreKeepsDataThatItCannotRead(t *testing.T) {
	for _, name := range []string{datadir.NodeFile, datadir.LogFile, datadir.SnapshotsDir} {
		path := t.TempDir()
		if err := os.WriteFile(filepath.Join(path, name), []byte("damaged"), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := Restore(point(t), path, "n1", ""); err == nil || !strings.Contains(err.Error(), "cannot be checked") {
			t.Errorf("%s: %v", name, err)
		}
	}
}
