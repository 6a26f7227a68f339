// Package document runs the commands and the code that a Markdown page shows. It is not public: its API may change in
// any release.
//
// A block is marked with a comment in the line above it:
//
//	<!-- quickstart -->          commands; a block without a language that follows them is a part of their output
//	<!-- quickstart: exit 3 -->  the same, and the last command ends with this status
//	<!-- quickstart: file -->    a file, whose name ends the paragraph above: "Save this as `NAME`:"
package document

import (
	"bytes"
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// patience is how long a block may take. It may download and compile dependencies.
const patience = 5 * cluster.Patience

var (
	marked = regexp.MustCompile("(?s)<!-- quickstart(?:: exit ([0-9]+))? -->\n```sh\n(.*?)```\n(?:\n```\n(.*?)```\n)?" +
		"|`([^`\n]+)`:\n\n<!-- quickstart: file -->\n```[a-z]+\n(.*?)```\n")
	trailingSpace = regexp.MustCompile(`(?m) +$`)
)

// Block is a step of a page.
type Block struct {
	Commands       string // for a file, those that write it
	status, output string
}

// Commands returns a step that no page shows. It must succeed.
func Commands(text string) Block { return Block{Commands: text, status: "0"} }

// Blocks returns the marked blocks of pages, which are paths from root; "PATH: HEADING" is only that section.
// replace lists old, new pairs to substitute in the commands and files, one after the other. Each must occur.
func Blocks(t testing.TB, root string, replace []string, pages ...string) (blocks []Block) {
	t.Helper()
	for _, page := range pages {
		path, heading, isSection := strings.Cut(page, ": ")
		text, err := os.ReadFile(filepath.Join(root, path))
		if err != nil {
			t.Fatal(err)
		}
		if isSection {
			_, text, _ = bytes.Cut(text, []byte("## "+heading+"\n"))
			text, _, _ = bytes.Cut(text, []byte("\n##"))
		}

		found := marked.FindAllStringSubmatch(string(text), -1)
		if len(found) == 0 || len(found) != strings.Count(string(text), "<!-- quickstart") {
			t.Fatalf("%s has no marked block, or a malformed one", page)
		}
		for _, m := range found {
			save := fmt.Sprintf("cat >%s <<'END OF FILE'\n%sEND OF FILE\n", m[4], m[5])
			blocks = append(blocks, Block{Commands: cmp.Or(m[2], save), status: cmp.Or(m[1], "0"), output: m[3]})
		}
	}
	for i := 0; i < len(replace); i += 2 {
		occurs := false
		for j, b := range blocks {
			occurs = occurs || strings.Contains(b.Commands, replace[i])
			blocks[j].Commands = strings.ReplaceAll(b.Commands, replace[i], replace[i+1])
		}
		if !occurs {
			t.Errorf("the commands do not contain %q", replace[i])
		}
	}
	return blocks
}

// Terminal is a bash that runs one block after the other.
type Terminal struct {
	t      testing.TB
	dir    string // has the output, and the commands and status of the current block
	input  *os.File
	exited chan struct{}
}

// Open starts bash in dir, with env added to the environment. The shell and its jobs are killed at the end of the test.
func Open(t testing.TB, dir string, env ...string) *Terminal {
	t.Helper()
	term := &Terminal{t: t, dir: t.TempDir(), exited: make(chan struct{})}
	out, err := os.Create(filepath.Join(term.dir, "output"))
	term.must(err)
	defer out.Close()
	in, input, err := os.Pipe()
	term.must(err)
	defer in.Close()
	cmd := exec.Command("bash", "-u")
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), env...)
	cmd.Stdin = in
	cmd.Stdout = out
	cmd.Stderr = out
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	term.input = input
	term.must(cmd.Start())
	_, err = fmt.Fprintln(input, "trap 'kill -9 0' EXIT") // even if the test dies, the end of the input ends the shell
	term.must(err)
	go func() { _ = cmd.Wait(); close(term.exited) }()
	t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) // fails if the shell has exited
		if _ = input.Close(); t.Failed() {
			t.Logf("the terminal shows:\n%s", term.Output())
		}
	})
	return term
}

// Run runs a block, and checks its status and output. It calls meanwhile, unless that is nil, while the block runs.
func (term *Terminal) Run(b Block, meanwhile func()) {
	term.t.Helper()
	NeedPrograms(term.t, b.Commands)
	commands := filepath.Join(term.dir, "commands")
	statusFile := filepath.Join(term.dir, "status")
	before := len(term.Output())
	term.must(os.WriteFile(commands, []byte(b.Commands), 0o600))
	term.must(os.WriteFile(statusFile, nil, 0o600))
	start := time.Now()
	_, err := fmt.Fprintf(term.input, ". %q </dev/null; echo $? >%q\n", commands, statusFile)
	if term.must(err); meanwhile != nil {
		meanwhile()
	}
	var status []byte
	eventually.Within(term.t, patience, "these commands end:\n"+b.Commands, func() bool {
		select {
		case <-term.exited:
			return true
		default:
			status, _ = os.ReadFile(statusFile)
			return len(status) > 0
		}
	})
	first, _, _ := strings.Cut(b.Commands, "\n")
	term.t.Logf("%4.1f s: %s", time.Since(start).Seconds(), first)
	if got := strings.TrimSpace(string(status)); got != b.status {
		term.t.Fatalf("status %q, want %s, after:\n%s", got, b.status, b.Commands)
	}
	if got := trailingSpace.ReplaceAllString(term.Output()[before:], ""); !strings.Contains(got, strings.TrimSuffix(b.output, "\n")) {
		term.t.Fatalf("the commands\n%s\nprint\n%s\nbut the page shows\n%s", b.Commands, got, b.output)
	}
}

// NeedPrograms skips the test if the commands use a program that this machine lacks.
func NeedPrograms(t testing.TB, commands string) {
	t.Helper()
	for _, program := range []string{"curl", "openssl"} {
		if strings.Contains(commands, program+" ") {
			skip.IfMissing(t, skip.NeedsProgram(program, program))
		}
	}
}

// StopPostgres ends the server with this data directory, if a page has failed before its last step.
// pg_ctl has detached it from the terminal.
func StopPostgres(dir string) {
	text, _ := os.ReadFile(filepath.Join(dir, "postmaster.pid"))
	first, _, _ := strings.Cut(string(text), "\n")
	if pid, _ := strconv.Atoi(first); pid > 0 {
		_ = syscall.Kill(pid, syscall.SIGQUIT)
	}
}

// Output returns all that the shell and its jobs have printed.
func (term *Terminal) Output() string {
	out, _ := os.ReadFile(filepath.Join(term.dir, "output")) // Open has created it
	return string(out)
}

func (term *Terminal) must(err error) {
	if term.t.Helper(); err != nil {
		term.t.Fatal(err)
	}
}
