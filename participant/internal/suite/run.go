package suite

import (
	"context"
	"errors"
)

// Status is the verdict of a check.
type Status string

// The statuses of a check.
const (
	Pass Status = "PASS"
	Fail Status = "FAIL"
	Skip Status = "SKIP" // the check could not run; see Result.Note
)

// Result is the result of one check. Sent, Expected, Got and Why are set if it failed.
type Result struct {
	Check    string
	Rule     string
	Status   Status
	Sent     string
	Expected string
	Got      string
	Why      string
	// Note explains why the check was skipped or incomplete.
	Note string
}

// Report holds the results of a run.
type Report struct {
	Passed  int
	Failed  int
	Skipped int
	Checks  []Result
}

// Run runs the selected checks, then kills the Process and closes the Listener. A failed check is not an error.
// Run returns an error if the participant does not respond (UNREACHABLE), its
// data belongs to a real cluster, or ctx is done.
func Run(ctx context.Context, cfg Config) (report *Report, err error) {
	s := &session{}
	defer func() { err = s.close(err) }()
	if err := s.start(ctx, cfg); err != nil {
		return nil, err
	}
	report = &Report{}
	counts := map[Status]*int{Pass: &report.Passed, Fail: &report.Failed, Skip: &report.Skipped}
	for _, c := range s.cfg.selected() {
		var result Result
		run := func() Result {
			result = s.runCheck(ctx, c)
			result.Check = c.Name
			result.Rule = c.Rule
			return result
		}
		if cfg.Subtest == nil {
			run()
		} else {
			cfg.Subtest(c.Name, run)
		}
		if ctx.Err() != nil {
			return report, context.Cause(ctx)
		} else if result.Status == "" {
			continue
		}
		report.Checks = append(report.Checks, result)
		*counts[result.Status]++
	}
	return report, nil
}

// runCheck runs one check and rolls back the branches that it leaves prepared.
func (s *session) runCheck(ctx context.Context, c Check) Result {
	if why := s.cfg.skipReason(c.needs); why != "" {
		return Result{Status: Skip, Note: why}
	}
	t := s.newRun(ctx)
	r := catch(func() {
		c.run(t)
		t.finish()
	})
	if ended := s.cfg.Process.Crashed(); ended != nil {
		r = &Result{Status: Fail, Sent: "the messages of this check", Expected: "a running participant",
			Got: "it exited: " + errors.Join(ended, s.restart(ctx)).Error()}
	}
	switch {
	case r == nil && s.cfg.Payload != "":
		return Result{Status: Pass, Note: "responses only: effects are not checked with a custom payload"}
	case r == nil:
		return Result{Status: Pass}
	case r.Status == Fail:
		r.Why = c.Why
	}
	t.abandon()
	return *r
}

// catch runs f. If f calls fail or skip, it returns their Result.
func catch(f func()) (ended *Result) {
	defer func() {
		r := recover()
		if ended, _ = r.(*Result); ended == nil && r != nil {
			panic(r)
		}
	}()
	f()
	return nil
}
