package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// openShell starts an interactive shell on a pseudoterminal. The returned function types keys, and waits for a text.
func openShell(t *testing.T, env ...string) (press func(keys, want string)) {
	fd, err := unix.Open("/dev/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	must(t, err)
	screen := os.NewFile(uintptr(fd), "ptmx")
	must(t, unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetUint32(fd, unix.TIOCGPTN)
	must(t, err)
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	must(t, err)
	defer terminal.Close()

	// A test that runs in the background may have inherited ignored signals.
	shell := exec.Command("env", "--default-signal", "bash", "--norc", "--noediting", "+o", "history", "-i")
	shell.Env = append(os.Environ(), env...)
	shell.Stdin = terminal
	shell.Stdout = terminal
	shell.Stderr = terminal
	shell.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	must(t, shell.Start())
	t.Cleanup(func() {
		_ = screen.Close()
		_ = shell.Wait() // it reports the hangup
	})

	var unread string
	return func(keys, want string) {
		t.Helper()
		must(t, screen.SetDeadline(time.Now().Add(cluster.Patience)))
		_, err := screen.WriteString(keys)
		must(t, err)

		for buffer := make([]byte, 4096); !strings.Contains(unread, want); {
			n, err := screen.Read(buffer)
			if err != nil {
				t.Fatalf("after %q, the terminal shows %q instead of %q: %v", keys, unread, want, err)
			}
			unread += string(buffer[:n])
		}
		_, unread, _ = strings.Cut(unread, want)
	}
}

// awaitStop waits until the process whose pid is in pidFile has stopped. A shell prints its prompt without waiting for
// its children's descendants, and until a descendant has stopped, its pending read can still consume a typed character.
func awaitStop(t *testing.T, pidFile string) {
	t.Helper()
	pid, err := os.ReadFile(pidFile)
	must(t, err)

	eventually.True(t, "the command stops", func() bool {
		status, err := os.ReadFile("/proc/" + strings.TrimSpace(string(pid)) + "/status")
		must(t, err)
		return strings.Contains(string(status), "T (stopped)")
	})
}

func TestDevCommandUsesTheTerminal(t *testing.T) {
	t.Parallel()
	const ctrlC, ctrlD, ctrlZ = "\x03", "\x04", "\x1a"
	home := t.TempDir()
	press := openShell(t, "HOME="+home, "PATH="+cluster.Program("")+":"+os.Getenv("PATH"), "LC_ALL=C", "PS1=status $?>",
		`ECHO=echo $$ >~/pid; echo ready; while read line; do echo "got $line"; done`, "SLEEP=echo ready; exec sleep 600",
		`HANDLE=trap "exit 2" INT; echo ready; while :; do sleep 0.1; done`,
		// timeout(1) exits on a signal that arrives before it has recorded its child's pid, so wait until it sleeps.
		`SURVIVE=trap "echo survived" INT; until grep -q sleeping /proc/$PPID/status; do :; done; echo ready; while :; do sleep 0.1; done`)
	press("", "status 0>")
	press("set -o pipefail\n", "status 0>")

	for _, pipe := range []string{"", "| cat"} {
		press(`concordat dev -- sh -c "$ECHO" `+pipe+"\n", "ready")
		press("one\n", "got one")
		press(ctrlZ, "status 148>")
		awaitStop(t, home+"/pid")
		press("fg\n", "concordat dev")
		press("two\n", "got two")
		press(ctrlC, "status 130>")

		press(`concordat dev -- sh -c "$SLEEP" `+pipe+"\n", "ready")
		press(ctrlC, "status 130>")
	}

	t.Log("a script gets the terminal back")
	press(`sh -c 'concordat dev -- sh -c "$ECHO"; eval "$ECHO"'`+"\n", "ready")
	press(ctrlD, "ready")
	press("three\n", "got three")
	press(ctrlD, "status 0>")

	t.Log("Ctrl-C reaches that script too")
	press(`sh -c 'trap "exit 9" INT; concordat dev -- sh -c "$SLEEP"'`+"\n", "ready")
	press(ctrlC, "status 9>")

	t.Log("it does so even if the command handles the signal")
	press(`sh -c 'trap "exit 9" INT; concordat dev -- sh -c "$HANDLE"'`+"\n", "ready")
	press(ctrlC, "status 9>")

	t.Log("Ctrl-C reaches a command that has left the group, and the second one kills it")
	press(`concordat dev -- timeout 600 sh -c "$SURVIVE"`+"\n", "ready")
	press(ctrlC, "survived")
	press(ctrlC, "status 137>")
}
