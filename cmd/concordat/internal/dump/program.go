package dump

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
)

// keptLines is how many of a program's last messages its error includes.
const keptLines = 5

// program is a run of a dump program.
type program struct {
	cmd    *exec.Cmd
	exited chan struct{} // nil before start; closed when err is set
	err    error
}

// newProgram returns a program that writes to output, and is killed when ctx ends. env lists additional environment variables.
func newProgram(ctx context.Context, name string, output *os.File, env []string) (_ *program, version string, _ error) {
	text, err := exec.CommandContext(ctx, name, "--version").Output()
	if err != nil {
		return nil, "", fmt.Errorf("install a version of %s that matches the server, and add it to $PATH: %w", name, err)
	}

	cmd := exec.CommandContext(ctx, name)
	cmd.Stdout = output
	cmd.Env = append(os.Environ(), env...)
	return &program{cmd: cmd}, strings.Join(strings.Fields(string(text)), " "), nil
}

// start starts the program. isProgress gets each line of its standard error, and reports whether the line is a progress
// message rather than an error.
func (p *program) start(args []string, isProgress func(line string) bool) error {
	p.cmd.Args = append(p.cmd.Args, args...)
	stderr, err := p.cmd.StderrPipe()
	if err == nil {
		err = p.cmd.Start()
	}
	if err != nil {
		return err
	}

	p.exited = make(chan struct{})
	go func() {
		defer close(p.exited)
		var problems []string
		for lines := bufio.NewScanner(stderr); lines.Scan(); {
			if !isProgress(lines.Text()) {
				problems = append(problems[max(0, len(problems)-keptLines+1):], lines.Text())
			}
		}
		_, _ = io.Copy(io.Discard, stderr) // after a line that is too long

		if err := p.cmd.Wait(); err != nil {
			p.err = fmt.Errorf("%s: %w: %s", p.cmd.Args[0], err, strings.Join(problems, "; "))
		}
	}()
	return nil
}

// wait returns when the program has exited, or at once if it was not started.
func (p *program) wait() error {
	if p.exited != nil {
		<-p.exited
	}
	return p.err
}
