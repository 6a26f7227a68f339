package branch

// state says how far a branch has got. A rollback does not change it, but ends the branch by releasing its connection.
//
//	notBegun → begun ⇄ parked
//	           begun → prepared → completed
//	           begun → completed
type state int

const (
	notBegun  state = iota // there is no database transaction
	begun                  // the transaction is open, and a request is using it
	parked                 // a call in a hold has ended, and has left the transaction open for the next one
	prepared               // the work is stored durably, and awaits the decision
	completed              // the branch wrote nothing, has committed in one phase, or was settled or left to the agent
)

// markBegun follows the statements that begin the transaction.
func (b *Branch) markBegun() { b.state = begun }

// MarkParked follows the end of a call in a hold.
func (b *Branch) MarkParked() { b.state = parked }

// markResumed follows the passing of a held branch to a request.
func (b *Branch) markResumed() {
	if b.state == parked {
		b.state = begun
	}
}

// markPrepared follows a successful prepare.
func (b *Branch) markPrepared() { b.state = prepared }

// markCompleted follows the last step that the library takes for a branch that has not rolled back unprepared.
func (b *Branch) markCompleted() { b.state = completed }

// IsRunning reports whether the branch has neither been prepared nor ended.
func (b *Branch) IsRunning() bool { return b.state < prepared && b.Conn != nil }

// IsDone reports whether the branch has ended, or has been left for the agent to settle.
func (b *Branch) IsDone() bool { return b.state != prepared && !b.IsRunning() }
