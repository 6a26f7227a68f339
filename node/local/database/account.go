package database

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"strconv"
	"strings"
	"syscall"
)

// account is the user that a server runs as.
type account struct {
	uid, gid int
	other    bool // not the user of this process
}

// unprivileged returns the current user, unless that is root, which the servers reject. Then it returns the
// first of names that exists, or else the user "nobody".
func unprivileged(names ...string) (account, error) {
	if os.Geteuid() != 0 {
		return account{uid: os.Geteuid(), gid: os.Getegid()}, nil
	}
	names = append(names, "nobody")
	for _, name := range names {
		u, err := user.Lookup(name)
		if err != nil {
			continue
		}
		uid, err1 := strconv.Atoi(u.Uid)
		gid, err2 := strconv.Atoi(u.Gid)
		return account{uid, gid, true}, errors.Join(err1, err2)
	}
	return account{}, fmt.Errorf("none of the users %s exists", strings.Join(names, ", "))
}

// directory creates a temporary directory that only the account can access.
func (a account) directory(pattern string) (string, error) {
	dir, err := os.MkdirTemp("", pattern)
	if err != nil {
		return "", err
	}
	return dir, os.Chown(dir, a.uid, a.gid)
}

// write creates a file that only the account can read.
func (a account) write(path, text string) error {
	return errors.Join(os.WriteFile(path, []byte(text), 0o600), os.Chown(path, a.uid, a.gid))
}

// command returns a command that runs as the account, in its own process group so that it does not receive
// Ctrl-C. It is killed when ctx is done or this process exits.
func (a account) command(ctx context.Context, name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = "/"
	cmd.Env = append(os.Environ(), "LC_ALL=C.UTF-8", "TZ=UTC")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	killWithParent(cmd.SysProcAttr)
	if a.other {
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: uint32(a.uid), Gid: uint32(a.gid)}
	}
	return cmd
}

// run runs a command and waits for it. An error includes its output.
func (a account) run(ctx context.Context, name string, args ...string) error {
	out, err := a.command(ctx, name, args...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s: %w: %s", name, errors.Join(context.Cause(ctx), err), out)
	}
	return nil
}
