package wire

import (
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"regexp"
	"runtime"
	"strings"
)

// A Survey records what one test request shows, for the report of 'concordat survey' (rule L13 in
// docs/design/libraries/caller.md). Outside a survey it is nil, and its methods do nothing.
type Survey struct{ File, ID string }

// Refuse records an operation that the library has refused, and returns err.
func (s *Survey) Refuse(err error) error {
	s.recordError("refusal", err)
	return err
}

func (s *Survey) recordError(event string, err error) {
	if s != nil && !errors.Is(err, ErrConflict) {
		s.record(event, map[string]any{"message": surveyMessage(err), "site": s.Site()})
	}
}

// Discard records the site of a committed write that the request's failure has rolled back.
func (s *Survey) Discard(site string) { s.record("discard", map[string]any{"site": site}) }

// Statement records the text and the site of a statement. Outside a request, the survey has no ID.
func (s *Survey) Statement(text string) {
	s.record("statement", map[string]any{"sql": text, "site": s.Site()})
}

// End records the end of the request. failure says why a successful request could not commit, and may be nil.
func (s *Survey) End(route string, status int, usedPool bool, failure error) {
	s.record("end", map[string]any{"route": route, "status": status, "database": usedPool, "message": surveyMessage(failure)})
}

func surveyMessage(err error) string {
	if f, ok := err.(*Failure); ok {
		return f.reason()
	} else if err != nil {
		return strings.TrimPrefix(Unnamed(err), ErrNoTransaction.Error()+": ")
	}
	return ""
}

func (s *Survey) record(event string, fields map[string]any) {
	if s == nil {
		return
	}
	fields["request"], fields["event"] = s.ID, event

	// Test processes share the file, so a record must be a single write.
	file, err := os.OpenFile(s.File, os.O_WRONLY|os.O_APPEND, 0)
	if err == nil {
		err = errors.Join(json.NewEncoder(file).Encode(fields), file.Close())
	}
	if err != nil {
		log.Printf("concordat: the survey is incomplete: %v [survey-incomplete]", err)
	}
}

var (
	libraryOrStandard = regexp.MustCompile(`^(github\.com/concordat-tx/concordat/sdk/go|database/sql|net/http|context|iter|maps|reflect|runtime|slices|sync|testing)[./]`)
	dependency        = regexp.MustCompile(`@v\d|(^|/)vendor/`)
)

// Site returns the innermost line of the application's own module, or else of a dependency. It returns "" if the
// stack has neither within the middleware.
func (s *Survey) Site() (site string) {
	if s == nil {
		return ""
	}

	var stack [256]uintptr
	frames := runtime.CallersFrames(stack[:runtime.Callers(1, stack[:])])
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		line := fmt.Sprint(frame.File, ":", frame.Line)

		switch {
		case strings.HasSuffix(frame.File, "/nethttp/middleware.go"), strings.Contains(frame.Function, "/concordatgrpc.server.serve"):
			return site
		case libraryOrStandard.MatchString(frame.Function) && !strings.HasSuffix(frame.File, "_test.go"):
		case !dependency.MatchString(frame.File):
			return line
		case site == "":
			site = line
		}
	}
	return site
}
