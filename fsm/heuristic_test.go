package fsm

import "testing"

func TestHeuristic(t *testing.T) {
	done := Branch{Vote: VotePrepared, Settled: SettledDone}
	readOnly := Branch{Vote: VoteReadOnly}
	pending := Branch{Vote: VotePrepared}
	settled := func(s Settled) Branch { return Branch{Vote: VotePrepared, Settled: s} }
	for _, tc := range []struct {
		name     string
		state    State
		branches []Branch
		want     Heuristic
	}{
		{"as decided", Committed, []Branch{done, done, readOnly}, NoHeuristic},
		{"given up", Committed, []Branch{done, settled(GivenUp)}, NoHeuristic},
		{"refused", Aborted, nil, NoHeuristic},
		{"committed manually after ABORT, alone", Aborted, []Branch{settled(HeuristicCommit)}, AllCommitted},
		{"all committed manually after ABORT", Aborted, []Branch{settled(HeuristicCommit), settled(HeuristicCommit)}, AllCommitted},
		{"one committed manually after ABORT", Aborted, []Branch{settled(HeuristicCommit), done}, Mixed},
		{"a branch that voted ABORTED counts as rolled back", Aborted, []Branch{settled(HeuristicCommit), {Vote: VoteAborted}}, Mixed},
		{"rolled back manually after COMMIT, with a read-only branch", Committed, []Branch{settled(HeuristicRollback), readOnly}, AllRolledBack},
		{"one rolled back manually after COMMIT", Committed, []Branch{done, settled(HeuristicRollback)}, Mixed},
		{"the other will be committed", Committing, []Branch{pending, settled(HeuristicRollback)}, Mixed},
		{"unknown result", Committed, []Branch{done, settled(HeuristicHazard)}, MaybeMixed},
		{"one given up, one manually", Committed, []Branch{settled(GivenUp), settled(HeuristicRollback)}, AllRolledBack},
	} {
		if got := (&Txn{State: tc.state, Branches: tc.branches}).Heuristic(); got != tc.want {
			t.Errorf("%s: %d, want %d", tc.name, got, tc.want)
		}
	}
}
