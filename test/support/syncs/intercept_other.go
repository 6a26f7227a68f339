//go:build !linux

package syncs

import "github.com/concordat-tx/concordat/test/support/skip"

func intercept(func(), func(string) bool) error { return skip.NeedsLinux("seccomp") }
