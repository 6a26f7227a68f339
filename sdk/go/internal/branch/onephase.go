package branch

import "context"

// A run that used only one database does not need two-phase commit, so the caller may opt to commit its branch
// directly. The cluster keeps no record of such a commit. If the commit returns an error, the library must work out
// from the database's responses alone whether the branch rolled back or its outcome is unknown.

// onePhase is the database's response to a one-phase commit. It is zero until one is sent.
type onePhase struct {
	committed bool
	err       error
}

// OnePhaseOutcome is the result of a one-phase commit. The zero value means that no such commit took place.
type OnePhaseOutcome struct {
	Committed bool
	Unknown   error // the error that left the outcome unknown, or nil if it is certain
}

// MayHaveCommitted reports whether the branch has committed or may have committed, in which case it is too late to roll
// back.
func (o OnePhaseOutcome) MayHaveCommitted() bool { return o.Committed || o.Unknown != nil }

// CommitOnePhase commits a run's only branch directly, instead of preparing it. After an error, call Rollback and then
// OnePhaseOutcome, because the branch may have committed anyway.
//
// closing contains cleanup statements to execute before the commit.
func (b *Branch) CommitOnePhase(ctx context.Context, closing []string) error {
	needed, err := b.needsPrepare(ctx, stepCommit)
	if err != nil {
		return err
	}
	if !needed { // the branch only read
		return b.endRead(ctx, closing)
	}

	if b.onePhase.err = b.protocol.commitOnePhase(ctx, closing); b.onePhase.err != nil {
		return b.explain(b.onePhase.err, stepCommit)
	}
	b.markCompleted()
	b.onePhase.committed = true
	b.Release()
	return nil
}

// HasFailedToCommit reports whether CommitOnePhase sent the commit and received an error.
func (b *Branch) HasFailedToCommit() bool { return b.onePhase.err != nil }

// OnePhaseOutcome infers the outcome from the database's response. See "One-phase commit" in
// docs/design/libraries/branch.md for the rules.
func (b *Branch) OnePhaseOutcome() OnePhaseOutcome {
	if b.onePhase.err == nil {
		return OnePhaseOutcome{Committed: b.onePhase.committed}
	}

	// An error alone does not prove a rollback: a crashing server can send any SQLSTATE, and MariaDB can report an
	// interruption after the commit has taken effect. The rollback is certain in only two cases:
	//
	//   - The error is not of a kind that can follow a commit, and our ROLLBACK then succeeded on the same connection,
	//     which shows that the server was not crashing.
	//   - MariaDB or MySQL returned an error number that explicitly means "rolled back".
	state, number := codes(b.onePhase.err)
	if confirmed := b.rolledBack && !canFollowCommit(state, number); confirmed || reportsRollback(number) {
		return OnePhaseOutcome{}
	}
	return OnePhaseOutcome{Unknown: Final(b.onePhase.err)}
}
