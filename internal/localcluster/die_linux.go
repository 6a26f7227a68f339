package localcluster

import "syscall"

// KillWithParent makes the kernel kill the child when this process exits.
func KillWithParent(attr *syscall.SysProcAttr) { attr.Pdeathsig = syscall.SIGKILL }
