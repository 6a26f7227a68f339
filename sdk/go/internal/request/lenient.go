package request

import (
	"fmt"
	"log"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// By default, a wrapped pool is strict: it rejects a statement that lacks its request's context, because the statement
// would commit outside the transaction. With the Lenient option, the pool executes the statement and logs where it came
// from. This lets developers find and fix such call sites while migrating an existing application.

// seenStacks contains the call stacks of the statements that lacked a request's context, so that each stack is
// symbolized only once. loggedCallSites contains the call sites that have been logged. Both are needed because one call
// site can produce several stacks inside an ORM.
var seenStacks, loggedCallSites sync.Map

type stack [64]uintptr

// logUnmarkedContext logs a statement that a strict pool would have rejected, once per call site.
func logUnmarkedContext() {
	var s stack
	depth := runtime.Callers(0, s[:])
	if _, seen := seenStacks.LoadOrStore(s, true); seen {
		return
	}

	place := describeCallSite(s[:depth])
	if _, logged := loggedCallSites.LoadOrStore(place, true); !logged {
		log.Printf("concordat: a statement reached a lenient pool without the context of its request or transaction, so it commits independently. "+
			"If the request waits for it, pass that context. %s. This is logged once for each call site:%s [context-lost]", wire.JobAdvice, place)
	}
}

// describeCallSite lists the stack frames in the application's own module, any of which may have dropped the context. If
// there are none, as on a dependency's goroutine, it lists all frames.
func describeCallSite(callers []uintptr) string {
	var own, all strings.Builder
	frames := runtime.CallersFrames(callers)
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()

		line := fmt.Sprintf("\n\t%s (%s:%d)", frame.Function, frame.File, frame.Line)
		all.WriteString(line)
		if isApplicationCode(frame.Function) {
			own.WriteString(line)
		}
	}

	if own.Len() == 0 {
		return all.String()
	}
	return own.String()
}

func isApplicationCode(function string) bool {
	rest, inModule := strings.CutPrefix(function, mainModule())
	return strings.HasPrefix(function, "main.") || inModule && strings.IndexAny(rest, "./") == 0
}

var mainModule = sync.OnceValue(func() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		return info.Main.Path
	}
	return ""
})
