package localtx

import (
	"bytes"
	"runtime"
)

// GoroutineID identifies the calling goroutine, as other languages identify a thread. Go gives that number only in the
// first line of a stack trace; no frame is read. It never decides to which transaction a statement belongs.
func GoroutineID() string {
	var buffer [40]byte // for "goroutine 123 [running]:"
	id, _, _ := bytes.Cut(buffer[:runtime.Stack(buffer[:], false)], []byte(" ["))
	return string(id)
}
