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

// The call stacks that have used a lenient pool without a context. Reading a stack's names is slow, so each is read only
// once. Several stacks can be one place, because an ORM takes different paths.
var seenStacks, loggedPlaces sync.Map

type stack [64]uintptr

// logUnmarkedContext logs once for each place in the application that a strict pool would have refused its statement.
func logUnmarkedContext() {
	var s stack
	depth := runtime.Callers(0, s[:])
	if _, seen := seenStacks.LoadOrStore(s, true); seen {
		return
	}

	place := describePlace(s[:depth])
	if _, logged := loggedPlaces.LoadOrStore(place, true); !logged {
		log.Printf("concordat: a statement has reached a lenient pool without the context of its request or transaction, so it commits by itself. "+
			"If the request waits for it, pass that context. %s. This is logged once for each place:%s", wire.JobAdvice, place)
	}
}

// describePlace lists the calls in the application's own module. The context may have been lost in any of them.
// A goroutine of a dependency has none, so then it lists all calls.
func describePlace(callers []uintptr) string {
	var own, all strings.Builder
	frames := runtime.CallersFrames(callers)
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()

		line := fmt.Sprintf("\n\t%s (%s:%d)", frame.Function, frame.File, frame.Line)
		all.WriteString(line)
		if isOfApplication(frame.Function) {
			own.WriteString(line)
		}
	}

	if own.Len() == 0 {
		return all.String()
	}
	return own.String()
}

func isOfApplication(function string) bool {
	rest, inModule := strings.CutPrefix(function, mainModule())
	return strings.HasPrefix(function, "main.") || inModule && strings.IndexAny(rest, "./") == 0
}

var mainModule = sync.OnceValue(func() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		return info.Main.Path
	}
	return ""
})
