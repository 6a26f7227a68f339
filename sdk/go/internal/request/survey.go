package request

import (
	"cmp"
	"context"
	"net/http"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A survey runs each of a test's requests in a transaction of its own (rule L13 in docs/design/libraries/caller.md).
// The request follows the rules of a service, but its branches are the ordinary transactions of test mode. They commit
// as soon as the handler has succeeded, as if the caller had committed at once.

// surveyFile returns the file that receives the records of a survey, or "" if none is in progress.
func surveyFile() string {
	if !TestMode.Load() {
		return ""
	}
	return os.Getenv("CONCORDAT_SURVEY")
}

// surveyed records a refusal of work that has lost its context, if this goroutine runs a handler in a survey.
func surveyed(err error) error {
	if r, claimed := claims.Load(localtx.GoroutineID()); claimed {
		return r.(*Request).Failures.Survey.Refuse(err)
	}
	return err
}

const maxSurveyedText = 64 << 10

// surveyedShapes is the set of the surveyedShape values that this process has recorded.
var surveyedShapes sync.Map

type surveyedShape struct {
	file      string
	shape     sqltext.Shape
	inRequest bool
}

// SurveyStatement records a statement on a wrapped pool, once for each shape inside requests and once outside them. r
// may be nil.
func SurveyStatement(r *Request, p *branch.Pool, text string) {
	file := surveyFile()
	if file == "" || len(text) > maxSurveyedText {
		return
	}

	survey := &wire.Survey{File: file}
	if r != nil && r.config.Survey != nil {
		survey = r.config.Survey
	}
	shape := sqltext.Analyze(p.Syntax(), sqltext.SQL{Text: text}).Shape()
	if _, recorded := surveyedShapes.LoadOrStore(surveyedShape{file, shape, survey.ID != ""}, true); !recorded {
		survey.Statement(text)
	}
}

// surveyedRequest implements Joined in a survey.
type surveyedRequest struct {
	run                   *Request
	mayDiscard            bool
	method, path, pattern string
	releaseGoroutine      func()

	status    int   // 0 until Finish is called
	failure   error // why the request could not commit despite a successful status
	committed bool
	closed    bool
}

func beginSurvey(ctx context.Context, file string, route Route, method, path string) (context.Context, Joined, *Answer) {
	run := wire.Run{ID: "survey-" + wire.Random(20), Run: wire.Random(15), Timeout: TestTimeout, LockWait: 5 * time.Second}
	r := Start(ctx, Config{Run: run, Isolation: branch.LevelName(route.Isolation), Test: true, Survey: &wire.Survey{File: file, ID: run.ID}})
	return r.Context(), &surveyedRequest{run: r, mayDiscard: route.DiscardDeclinedWrites, method: method, path: path, releaseGoroutine: r.ClaimGoroutine()}, nil
}

// Matched drops the method with which a pattern of http.ServeMux may begin.
func (in *surveyedRequest) Matched(pattern string) {
	in.pattern = pattern[strings.LastIndexByte(pattern, ' ')+1:]
}

func (in *surveyedRequest) Finish(status int) Answer {
	r := in.run
	in.status = status

	if status >= http.StatusBadRequest {
		in.discard()
	} else if in.failure = r.Prepare(); in.failure == nil {
		in.failure = r.Settle(true)
		in.committed = in.failure == nil
	}
	if !in.committed {
		_ = r.Settle(false)
	}
	return *newAnswer(status, "none", in.failure)
}

// discard records the committed writes of a failed request, and rolls them back.
func (in *surveyedRequest) discard() {
	r := in.run
	r.scope.Turns.End()
	defer r.scope.Turns.EndTurn()

	if !in.mayDiscard && r.Failures.Failure() == nil {
		for _, b := range r.Branches.list {
			for _, site := range b.CommittedWriteSites() {
				r.Failures.Survey.Discard(site)
			}
		}
	}
	r.rollback()
}

// Withdraw cannot undo a commit, which a framework's adapter prevents by reporting the handler's error before Finish.
func (in *surveyedRequest) Withdraw(status int) Answer {
	if status < http.StatusBadRequest && !in.committed && countChanges(in.run) > 0 {
		in.failure = cmp.Or(in.failure, in.run.Failures.FailIfFirst(hiddenFailure()))
		return *newAnswer(status, "none", in.failure)
	}
	return Answer{Status: status, Receipts: "none"}
}

func (in *surveyedRequest) Close() {
	if in.closed {
		return
	}
	in.closed = true
	if in.status == 0 { // the handler has panicked
		in.Finish(http.StatusInternalServerError)
	}

	r := in.run
	r.Close()
	in.releaseGoroutine()
	r.Failures.Survey.End(in.method+" "+cmp.Or(in.pattern, in.path), in.status, r.Branches.hasUsedPool(), in.failure)

	defer LogPanic(r.ID)
	RunCallbacks(r.Effects.TakeCallbacks(), in.committed)
}
