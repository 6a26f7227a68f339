package daemon

import (
	"os"
	"os/exec"
	"testing"
)

func TestDaemonOutlivesTheReaderOfItsLog(t *testing.T) {
	const childVariable = "DAEMON_TEST_CHILD"
	if os.Getenv(childVariable) != "" {
		Init()
		if _, err := os.Stderr.WriteString("a line\n"); err == nil {
			t.Error("the log has a reader")
		}
		return
	}

	reader, writer, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer writer.Close()
	_ = reader.Close()

	child := exec.CommandContext(t.Context(), os.Args[0], "-test.run", t.Name())
	child.Env = append(os.Environ(), childVariable+"=1")
	child.Stderr = writer
	if out, err := child.Output(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
}
