package localtx

import (
	"bytes"
	"runtime"
)

// GoroutineID identifies the calling goroutine, like a thread id in other languages. Go exposes the id only in the
// first line of a stack trace. The library never uses it to decide which transaction a statement belongs to.
func GoroutineID() string {
	var buffer [40]byte // enough for "goroutine 123 [running]:"
	id, _, _ := bytes.Cut(buffer[:runtime.Stack(buffer[:], false)], []byte(" ["))
	return string(id)
}
