package suite

import (
	"context"
	"errors"
	"slices"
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
	Check    string `json:"check"`
	Rule     string `json:"rule"`
	Status   Status `json:"status"`
	Sent     string `json:"sent,omitempty"`
	Expected string `json:"expected,omitempty"`
	Got      string `json:"got,omitempty"`
	Why      string `json:"why,omitempty"`
	// Note explains why the check was skipped or incomplete.
	Note string `json:"note,omitempty"`
}

// Report holds the results of a run.
type Report struct {
	Endpoint    string   `json:"endpoint"`
	Name        string   `json:"name"`
	Kind        string   `json:"kind"`
	Incarnation string   `json:"incarnation"`
	Passed      int      `json:"passed"`
	Failed      int      `json:"failed"`
	Skipped     int      `json:"skipped"`
	Checks      []Result `json:"checks"`
}

// Run runs the selected checks, then kills the Process and closes the Listener. A failed check is not an error.
// Run returns an error if cfg is invalid (INVALID_ARGUMENT), the participant does not respond (UNREACHABLE), its
// data belongs to a real cluster, or ctx is done.
func Run(ctx context.Context, cfg Config) (report *Report, err error) {
	s := &session{}
	defer func() { err = s.close(err) }()
	if err := s.start(ctx, cfg); err != nil {
		return nil, err
	}
	report = &Report{Endpoint: s.cfg.Endpoint, Name: s.name, Kind: s.kind, Incarnation: s.incarnation}
	counts := map[Status]*int{Pass: &report.Passed, Fail: &report.Failed, Skip: &report.Skipped}
	for _, c := range s.cfg.selected() {
		var result Result
		run := func() Result {
			result = s.runCheck(ctx, c)
			result.Check, result.Rule = c.Name, c.Rule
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
		if cfg.Progress != nil {
			cfg.Progress(result)
		}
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
	if ended := s.exited(); ended != nil {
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

// flags is the set of capabilities that a check requires.
type flags int

const (
	crash      flags = 1 << iota // a Process to kill
	inquiries                    // a cluster that answers inquiries
	effects                      // payloads whose effects can be read
	locks                        // a prepared branch locks its key
	operations                   // the participant accepts the default payloads
)

// Check is one test of the suite.
type Check struct {
	Name  string // "group/name"
	Rule  string // the rule of docs/design/protocol.md that it tests
	needs flags
	Why   string // why the behavior matters
	run   func(t *checkRun)
}

// Checks returns the checks that every participant must pass, in execution order.
func Checks() []Check {
	return slices.Concat(
		describeChecks, journalChecks, batchChecks, inputChecks, concurrencyChecks, fenceChecks, inquiryChecks, crashChecks, generationChecks,
	)
}

// selected returns the checks to run. Harness checks scan all data, so they run first, while there is little.
func (c *Config) selected() []Check {
	list := Checks()
	if c.Harness != nil {
		list = slices.Concat(harnessChecks, list)
	}
	return slices.DeleteFunc(list, func(one Check) bool { return c.Only != nil && !c.Only.MatchString(one.Name) })
}

// skipReason returns why a check with these needs cannot run, or "" if it can.
func (c *Config) skipReason(needs flags) string {
	h := c.Harness
	switch {
	case needs&crash != 0 && c.Process == nil:
		return "needs the participant's command after --, to kill and restart it"
	case needs&inquiries != 0 && c.Listener == nil && h == nil:
		return "needs --serve, the address to which the participant sends inquiries"
	case needs&effects != 0 && c.Payload != "":
		return "effects cannot be read with a custom payload"
	case needs&locks != 0 && h != nil && !h.Exclusive:
		return "the harness is not Exclusive"
	case needs&operations != 0 && h != nil:
		return "the harness uses custom payloads"
	}
	return ""
}
