package database

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"strconv"
	"syscall"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
)

// account is the user that a server runs as.
type account struct {
	uid, gid int
	other    bool // not the user of this process
}

// unprivileged returns the current user, unless that is root, which the servers reject. Then it returns the
// user with the given name, or else the user "nobody".
func unprivileged(name string) (account, error) {
	if os.Geteuid() != 0 {
		return account{uid: os.Geteuid(), gid: os.Getegid()}, nil
	}
	u, err := user.Lookup(name)
	if err != nil {
		u, err = user.Lookup("nobody")
	}
	if err != nil {
		return account{}, fmt.Errorf(`a database server must not run as root, and neither the user %q nor the user "nobody" exists: create one of them`, name)
	}
	uid, errUID := strconv.Atoi(u.Uid)
	gid, errGID := strconv.Atoi(u.Gid)
	return account{uid, gid, true}, errors.Join(errUID, errGID)
}

// write creates a file that only the account can read.
func (a account) write(path, text string) error {
	return errors.Join(os.WriteFile(path, []byte(text), 0o600), os.Chown(path, a.uid, a.gid))
}

// configure makes cmd run as the account, in its own process group so that it does not receive Ctrl-C. On Linux it is
// killed when this process exits.
func (a account) configure(cmd *exec.Cmd) {
	cmd.Dir = "/"
	cmd.Env = append(os.Environ(), "LC_ALL=C", "TZ=UTC")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	local.KillWithParent(cmd.SysProcAttr)
	if a.other {
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: uint32(a.uid), Gid: uint32(a.gid)}
	}
}

// run runs a command and waits for it. An error includes its output.
func (a account) run(ctx context.Context, name string, args ...string) error {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	a.configure(cmd)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", name, errors.Join(context.Cause(ctx), err), out)
	}
	return nil
}
