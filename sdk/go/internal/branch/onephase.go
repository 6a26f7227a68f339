package branch

import "context"

// OnePhaseOutcome is what has become of a one-phase commit. The zero value is for a branch that has not committed that way.
type OnePhaseOutcome struct {
	Committed bool
	Unknown   error // why the database has told neither a commit nor a rollback, or nil
}

// MayHaveCommitted reports whether it is too late to fail the run.
func (o OnePhaseOutcome) MayHaveCommitted() bool { return o.Committed || o.Unknown != nil }

// CommitOnePhase takes the place of Prepare in the only branch of a run. After an error, Rollback must follow, and then
// OnePhaseOutcome tells whether the branch has really rolled back.
func (b *Branch) CommitOnePhase(ctx context.Context, closing []string) error {
	needed, err := b.protocol.needsPrepare(ctx)
	if err != nil {
		return b.explain(err, "commit")
	}
	if !needed {
		return b.endRead(ctx, closing)
	}

	if b.commitErr = b.protocol.commitOnePhase(ctx, closing); b.commitErr != nil {
		return b.explain(b.commitErr, "commit")
	}
	b.state, b.committed = done, true
	b.Release()
	return nil
}

// HasFailedToCommit reports whether CommitOnePhase has asked the database to commit, and got an error.
func (b *Branch) HasFailedToCommit() bool { return b.commitErr != nil }

// OnePhaseOutcome follows the table "One-phase commit" of docs/design/libraries/branch.md.
func (b *Branch) OnePhaseOutcome() OnePhaseOutcome {
	if b.commitErr == nil {
		return OnePhaseOutcome{Committed: b.committed}
	}

	// An error alone proves no rollback: a server that is crashing can send any, and MariaDB can interrupt a block after its commit.
	state, number := codes(b.commitErr)
	if confirmed := b.rolledBack && !canFollowCommit(state, number); confirmed || reportsRollback(number) {
		return OnePhaseOutcome{}
	}
	return OnePhaseOutcome{Unknown: Final(b.commitErr)}
}
