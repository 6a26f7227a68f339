package backup

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"fmt"
	"io"
	"testing"
	"time"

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
