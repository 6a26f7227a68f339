package syncs

import (
	"fmt"
	"os"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// notification and response are the structs seccomp_notif and seccomp_notif_resp: see seccomp_unotify(2).
type notification struct {
	id   uint64
	_    [3]uint64
	args [6]uint64
}

type response struct {
	id    uint64
	_     int64
	errno int32
	_     uint32
}

// noFile is the descriptor whose sync tells intercept that f has ended.
const noFile = -1

// intercept runs f on a thread of its own, and calls sync in place of each fsync and fdatasync of that thread.
func intercept(f func(), sync func(path string) (fails bool)) error {
	var listener int
	installed := make(chan error)
	ended := make(chan struct{}) // the race detector does not see the order that the kernel imposes
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread and its filter end with the goroutine
		var err error
		listener, err = installFilter()
		installed <- err
		if err == nil {
			defer unix.Fsync(noFile)
			defer close(ended)
			f()
		}
	}()
	if err := <-installed; err != nil {
		return skip.NeedsLinux(fmt.Sprintf("the notifications of seccomp (%v)", err))
	}
	defer unix.Close(listener)

	for {
		var call notification
		if err := ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)); err != nil {
			return err
		}
		file := int32(call.args[0])
		if file == noFile {
			<-ended
			return nil
		}

		path, err := os.Readlink(fmt.Sprint("/proc/self/fd/", file))
		if err != nil {
			return err
		}
		answer := response{id: call.id}
		if sync(path) {
			answer.errno = -int32(unix.EIO)
		}
		if err := ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&answer)); err != nil {
			return err
		}
	}
}

// installFilter sends the syncs of the current thread to a new listener.
func installFilter() (listener int, _ error) {
	// A signal would restart a sync, which would then count twice.
	var signals unix.Sigset_t
	signals.Val[0] = ^signals.Val[0]
	if err := unix.PthreadSigmask(unix.SIG_BLOCK, &signals, nil); err != nil {
		return 0, err
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, err
	}

	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // load the number of the system call
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FSYNC, Jt: 2},
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FDATASYNC, Jt: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	program := &unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	fd, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_NEW_LISTENER, uintptr(unsafe.Pointer(program)))
	if errno != 0 {
		return 0, errno
	}
	return int(fd), nil
}

func ioctl(fd int, request uintptr, argument unsafe.Pointer) error {
	for {
		switch _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), request, uintptr(argument)); errno {
		case 0:
			return nil
		case unix.EINTR:
		default:
			return os.NewSyscallError("ioctl", errno)
		}
	}
}
