package branch

import (
	"reflect"
	"runtime"
	"sync"
	"sync/atomic"
	"weak"
)

// SessionLocks tracks the session locks that a branch's statements take and release, over all its calls. Package localtx
// explains why the library keeps them.
type SessionLocks struct {
	AreUsed     bool   // a statement's SQL took or released one
	HaveChanged bool   // one may have done so since keep_locks last ran
	Kept        string // the locks that keep_locks has acquired so far, in that routine's own encoding
	Exempt      string // the locks that the session held before the branch began, in the same encoding

	mayPredate bool // the connection was marked when the branch began
}

// A connection is marked once a statement outside a run may have taken a session lock on it, such as a leader's. It
// returns to its pool with that lock, which a later branch must neither release nor lose by having its session
// terminated. Pools do not report closed connections, so a mark ends when its connection is garbage.
var (
	marks     sync.Map // a set of the results of markOf
	hasMarked atomic.Bool
)

// markOf takes a result of Conn.Physical. All connections that are not pointers share the zero mark.
func markOf(physical any) weak.Pointer[byte] {
	if value := reflect.ValueOf(physical); value.Kind() == reflect.Pointer {
		return weak.Make((*byte)(value.UnsafePointer()))
	}
	return weak.Pointer[byte]{}
}

// MarkSessionLock marks the connection for which Conn.Physical returns physical.
func MarkSessionLock(physical any) {
	hasMarked.Store(true)
	mark := markOf(physical)
	if _, known := marks.Swap(mark, true); !known && mark.Value() != nil {
		runtime.AddCleanup(mark.Value(), marks.Delete, any(mark))
	}
	runtime.KeepAlive(physical)
}

func isMarked(conn Conn) bool {
	if !hasMarked.Load() {
		return false
	}
	marked, _ := marks.Load(markOf(conn.Physical()))
	return marked == true
}

// unmark follows the discovery that a marked connection holds no session lock.
func unmark(conn Conn) {
	if mark := markOf(conn.Physical()); mark.Value() != nil {
		marks.Store(mark, false)
	}
}
