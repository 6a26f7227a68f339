//go:build soak

package crash

import (
	"bufio"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// systemCall is one call of a trace.
type systemCall struct {
	name, args string
	file       string   // the file or socket of the descriptor argument
	texts      []string // string arguments: paths or data
	result     int64
}

func (c *systemCall) String() string {
	return c.name + "(" + c.file + c.args[:min(len(c.args), 200)] + ")"
}

// tracer runs strace.
type tracer struct {
	t    *testing.T
	dir  string
	runs []*exec.Cmd
}

// straceFlags select one output file per thread and hexadecimal strings.
var straceFlags = []string{"-ff", "-yy", "-xx", "-s", "1048576", "-e", "signal=none", "-e", "trace=" +
	"write,writev,pwrite64,pwritev,sendto,sendmsg,read,readv,recvfrom,recvmsg,fsync,fdatasync,msync,ftruncate,fallocate," +
	"rename,renameat,renameat2,link,linkat,unlink,unlinkat,openat"}

func newTracer(t *testing.T) *tracer {
	t.Helper()
	if runtime.GOOS != "linux" {
		skip.IfMissing(t, skip.NeedsLinux("strace"))
	}
	skip.IfMissing(t, skip.NeedsProgram("strace", "strace"))
	return &tracer{t: t, dir: t.TempDir()}
}

// attach starts tracing a running process.
func (tr *tracer) attach(process string, pid int) {
	tr.t.Helper()
	cmd := exec.Command("strace", append(slices.Clone(straceFlags), "-o", filepath.Join(tr.dir, process), "-p", strconv.Itoa(pid))...)
	stderr, err := cmd.StderrPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		tr.t.Fatal(err)
	}
	lines := bufio.NewScanner(stderr)
	if !lines.Scan() || !strings.Contains(lines.Text(), "attached") {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		tr.t.Fatalf("the completeness check needs strace, which cannot attach: %s", lines.Text())
	}
	go func() {
		for lines.Scan() { // drain the pipe so that strace does not block
		}
	}()
	tr.runs = append(tr.runs, cmd)
}

// run runs concordat under strace and returns its output.
func (tr *tracer) run(process string, env []string, args ...string) ([]byte, error) {
	full := append(append(slices.Clone(straceFlags), "-o", filepath.Join(tr.dir, process), cluster.Program("concordat")), args...)
	cmd := exec.CommandContext(cluster.Within(tr.t, time.Minute), "strace", full...)
	cmd.Env = append(os.Environ(), env...)
	return cmd.CombinedOutput()
}

// stop detaches and returns the system calls of each thread, keyed by process.tid.
func (tr *tracer) stop() map[string][]systemCall {
	tr.t.Helper()
	for _, cmd := range tr.runs {
		_ = cmd.Process.Signal(syscall.SIGINT)
	}
	for _, cmd := range tr.runs {
		_ = cmd.Wait() // reports the signal
	}
	files, _ := filepath.Glob(filepath.Join(tr.dir, "*"))
	threads := map[string][]systemCall{}
	for _, name := range files {
		text, err := os.ReadFile(name)
		if err != nil {
			tr.t.Fatal(err)
		}
		for line := range strings.Lines(string(text)) {
			if c, ok := tr.parse(line); ok {
				threads[filepath.Base(name)] = append(threads[filepath.Base(name)], c)
			}
		}
	}
	return threads
}

var (
	callResult = regexp.MustCompile(`^\) += (-?\d+)`)
	descriptor = regexp.MustCompile(`^\d+<(.*?)>(, |$)`)
)

// parse parses a line of strace output. It returns false unless the line is a complete call. Strings are
// hexadecimal, so they contain no quotes or parentheses. They are long, and regular expressions would be slow on them.
func (tr *tracer) parse(line string) (c systemCall, ok bool) {
	name, rest, _ := strings.Cut(line, "(")
	end := strings.LastIndex(rest[:max(0, strings.LastIndex(rest, " = "))], ")")
	m := callResult.FindStringSubmatch(rest[max(0, end):])
	if m == nil {
		return c, false
	}
	plain := func(hexadecimal string) string {
		text, err := strconv.Unquote(`"` + hexadecimal + `"`)
		if err != nil {
			tr.t.Fatalf("cannot parse strace output: %v: %.200s", err, line)
		}
		return text
	}
	c.name = name
	c.args = rest[:end]
	c.result, _ = strconv.ParseInt(m[1], 10, 64)
	if fd := descriptor.FindStringSubmatch(c.args); fd != nil {
		c.file = plain(fd[1])
	}
	if strings.Contains(c.args, `"...`) {
		tr.t.Fatalf("strace truncated the data of a call: %.200s", line)
	}
	for i, part := range strings.Split(c.args, `"`) {
		if i%2 == 1 {
			c.texts = append(c.texts, plain(part))
		}
	}
	return c, true
}
