package e2e

import (
	"errors"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// A node and an agent start, commit and exit, although they cannot write a single line of their logs.
func TestNobodyReadsTheLog(t *testing.T) {
	t.Parallel()
	reader, writer, err := os.Pipe()
	must(t, err)
	defer reader.Close()
	defer writer.Close()
	must(t, writer.SetWriteDeadline(time.Now().Add(200*time.Millisecond)))
	if _, err := writer.Write(make([]byte, 4<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("the pipe is not full: %v", err)
	}

	c := cluster.Plan(t, localcluster.Config{Nodes: 1, Participants: []string{"seats"}})
	for _, p := range c.Processes() {
		p.Configure = func(cmd *exec.Cmd) { cmd.Stderr = writer }
	}
	c.StartAll()
	load := c.StartLoad("seats")
	load.AwaitProgress()
	load.Finish()

	for _, p := range c.Processes() {
		must(t, p.Stop(cluster.Patience))
	}
}
