package suite

import "slices"

// flags is the set of capabilities that a check requires.
type flags int

const (
	effects    flags = 1 << iota // payloads whose effects can be read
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
	case needs&effects != 0 && c.Payload != "":
		return "effects cannot be read with a custom payload"
	case needs&locks != 0 && h != nil && !h.Exclusive:
		return "the harness is not Exclusive"
	case needs&operations != 0 && h != nil:
		return "the harness uses custom payloads"
	}
	return ""
}
