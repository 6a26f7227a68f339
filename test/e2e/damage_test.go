package e2e

import (
	"bytes"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// A process with a damaged file exits at startup and names the file and the damage. It starts again once the
// file is restored.
func TestDamagedFilesStopTheirProcess(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{Participants: []string{"seats"}})
	const marker = "a-marker-that-stands-out"
	flip := func(file []byte) []byte {
		return bytes.ReplaceAll(file, []byte(marker), []byte("a-Marker-that-stands-out"))
	}
	cut := func(size int) func([]byte) []byte { // to less than half, because bbolt's second half may be unused
		return func(file []byte) []byte { return file[:min(size, len(file)/2-1)] }
	}
	for _, test := range []struct {
		name    string
		process string
		file    string // path suffix
		damage  func([]byte) []byte
		words   []string
	}{
		{"bit flip in the Raft log", "n1", "raft.db", flip, []string{"raft.db", "CRC-32C", "log entry"}},
		{"Raft log cut in half", "n2", "raft.db", cut(1 << 40), []string{"raft.db"}},
		{"Raft log cut to one page", "n2", "raft.db", cut(5000), []string{"raft.db"}},
		{"Raft log cut to its header", "n2", "raft.db", cut(100), []string{"raft.db"}},
		{"empty Raft log", "n2", "raft.db", cut(0), []string{"raft.db"}},
		// The order matters: a restart flushes the participant's log to a table.
		{"bit flip in a participant's log", "seats", ".log", flip, []string{".log", "checksum"}},
		{"bit flip in a participant's table", "seats", ".sst", flip, []string{".sst", "checksum"}},
		{"truncated participant table", "seats", ".sst", cut(1 << 40), []string{".sst"}},
		{"truncated participant log", "seats", ".log", cut(200), []string{".log", "truncated"}},
		{"empty participant log", "seats", ".log", cut(0), []string{".log", "truncated"}},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := c.For(t)
			if !commit(t, c.Client, cluster.Branch("seats", `{"op":"put","key":"k","value":"`+marker+`"}`)) {
				t.FailNow()
			}
			c.CatchUp() // a follower may not have the marker yet
			processes := c.Processes()
			p := processes[slices.IndexFunc(processes, func(p *localcluster.Process) bool { return p.Name == test.process })]
			c.Kill(p)
			path := findFile(t, filepath.Join(c.Dir, p.Name), test.file)
			intact := readFile(t, path)
			damaged := test.damage(intact)
			if bytes.Equal(damaged, intact) {
				t.Fatalf("the damage did not change %s", path)
			}
			writeFile(t, path, damaged)
			before := len(readFile(t, p.Log))
			c.Restart(p)
			eventually.True(t, p.Name+" stops", func() bool { return !p.Running() })
			if err := p.Wait(); err == nil || err.Error() != "exit status 1" {
				t.Errorf("%s exited with %v, want exit status 1", p.Name, err)
			}
			expectAll(t, string(readFile(t, p.Log)[before:]), test.words...)
			writeFile(t, path, intact)
			c.Restart(p)
			c.Settled(cluster.Patience)
		})
	}
}

// findFile returns the last path under dir with the given suffix.
func findFile(t *testing.T, dir, suffix string) (found string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(path, suffix) {
			found = path
		}
		return err
	})
	if err != nil || found == "" {
		t.Fatalf("no %s below %s: %v", suffix, dir, err)
	}
	return found
}

func readFile(t *testing.T, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	must(t, err)
	return b
}

func writeFile(t *testing.T, path string, b []byte) {
	t.Helper()
	must(t, os.WriteFile(path, b, 0o600))
}
