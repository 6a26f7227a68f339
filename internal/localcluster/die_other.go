//go:build !linux

package localcluster

import "syscall"

// KillWithParent does nothing: only Linux can kill a child when its parent exits.
func KillWithParent(*syscall.SysProcAttr) {}
