//go:build !linux

package database

import "syscall"

func killWithParent(*syscall.SysProcAttr) {}
