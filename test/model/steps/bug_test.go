package steps

import "testing"

// bugBudgets gives the profile that exposes each bug soonest and the maximum number of seeds it may take.
var bugBudgets = map[Bug]struct {
	profile Profile
	within  uint64
}{
	CommitBeforeDecide:  {Standard, 3},
	VoteBeforeSync:      {Calm, 20},
	AckBeforeSync:       {Calm, 3},
	NoBarrier:           {Standard, 6},
	OwnDecisionUsed:     {Rough, 6},
	HigherTermAnswered:  {Calm, 20},
	ResumeAborts:        {Calm, 3},
	FinishAfterFirstAck: {Standard, 3},
	VoteOfOther:         {Standard, 3},
	ReadOnlyAsPrepared:  {Standard, 3},
	UnknownIsSuccess:    {Rough, 20},
	LostIsAbort:         {Standard, 3},
	DecidesAlone:        {Calm, 3},
	LocksForgotten:      {Rough, 20},
	StaleAnswer:         {Rough, 20},
	SinceIgnored:        {Standard, 20},
	AttemptTwice:        {Standard, 20},
}

const bugSteps = 20_000

// Each bug must violate an invariant within its budget, on a seed that passes without the bug.
func TestBugsAreFound(t *testing.T) {
	for b, f := range bugBudgets {
		t.Run(string(b), func(t *testing.T) {
			for seed := uint64(1); seed <= f.within; seed++ {
				cfg := Config{Seed: seed, Steps: bugSteps, Profile: f.profile, Bug: b}
				r := Run(cfg)
				if r.Violation == nil {
					continue
				}
				t.Logf("seed %d, %s: %v", seed, f.profile, r.Violation)
				cfg.Bug = ""
				check(t, cfg)
				return
			}
			t.Errorf("not found in %d seeds of %s", f.within, f.profile)
		})
	}
}
