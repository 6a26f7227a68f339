// Package debian finds the external programs that tests need and, as root, installs missing ones with apt-get. It is
// not public: its API may change in any release.
package debian

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// Program returns the path that find returns, installing packages first if necessary. name describes the program
// in errors. For another user than root, or without apt-get, it installs nothing and returns a *skip.Missing.
func Program(name string, find func() (string, error), packages ...string) (string, error) {
	_, err := exec.LookPath("apt-get")
	mayInstall := err == nil && os.Geteuid() == 0
	if mayInstall { // test binaries run concurrently, and none may find a program that is half installed
		lock, err := os.Open(lockDir)
		if err != nil {
			return "", err
		}
		defer lock.Close() // releases the lock
		if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
			return "", err
		}
	}
	found, err := find()
	if err == nil {
		return found, nil
	}
	if !mayInstall {
		return "", &skip.Missing{What: name, Packages: packages}
	}
	command := "apt-get install --no-install-recommends " + strings.Join(packages, " ")
	if err := install(packages); err != nil {
		return "", fmt.Errorf("%s is missing, and the tests need it: %s: %w", name, command, err)
	}
	if found, err = find(); err != nil {
		return "", fmt.Errorf("%s is still missing after %s: %w", name, command, err)
	}
	return found, nil
}

// Need is like Program for a program in $PATH.
func Need(program string, packages ...string) error {
	_, err := Program(program, func() (string, error) { return exec.LookPath(program) }, packages...)
	return err
}

// lockDir is the directory that Program locks. It is not in $TMPDIR, which differs between test binaries.
const lockDir = "/etc/apt"

// install runs apt-get.
func install(packages []string) (err error) {
	// Keep the packages from starting services.
	if _, err := os.Stat(policy); errors.Is(err, os.ErrNotExist) {
		if err := os.WriteFile(policy, []byte("#!/bin/sh\nexit 101\n"), 0o755); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, os.Remove(policy)) }()
	}
	for _, args := range [][]string{
		{"update", "-q"},
		append([]string{"install", "-qy", "--no-install-recommends", "-o", "DPkg::Lock::Timeout=120"}, packages...),
	} {
		cmd := exec.Command("apt-get", args...)
		cmd.Env = append(os.Environ(), "DEBIAN_FRONTEND=noninteractive")
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("apt-get %s: %w\n%s", args[0], err, out)
		}
	}
	return nil
}

// policy is the script that decides whether a Debian package may start its service.
const policy = "/usr/sbin/policy-rc.d"
