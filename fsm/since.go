package fsm

// A since value is a position in the cluster's history that a client obtains before it first submits an id (P10).
// Clients treat it as opaque. Its low 48 bits are a log index. The next 15 count the generations after the first,
// because a new generation may use the indexes of the lost log again.
const (
	sinceIndexBits      = 48
	sinceIndexMask      = 1<<sinceIndexBits - 1
	sinceGenerationMask = 1<<63 - 1 - sinceIndexMask
	sinceOfCall         = 1 << 63
)

// Since returns the since for a log index of a generation. In the first generation it equals the index.
func Since(generation uint32, index uint64) uint64 {
	return uint64(max(generation, 1)-1)<<sinceIndexBits&sinceGenerationMask | index
}

// SinceOfCall marks a since value that is only known to precede the current call. A client library uses it when the
// application chose the id, because an earlier call may have submitted the same id. The value expires as usual, but
// does not prove that the id was first used in the current generation. No history was lost before the first generation,
// so its values need no mark.
func SinceOfCall(since uint64) uint64 {
	if since&sinceGenerationMask == 0 {
		return since
	}
	return since | sinceOfCall
}

// Expired reports whether an unknown id, first submitted after the position since, may already have run: either in
// another generation, or so long ago that its outcome has been forgotten.
func (m *Machine) Expired(since uint64) bool {
	return since&sinceGenerationMask != Since(m.generation, 0) || since&sinceIndexMask < m.forgottenFinish
}

// IDsLost reports whether the lost history may have committed ids that this state lacks. It holds from the start of
// a later generation until the leader ends it with a Forget.
func (m *Machine) IDsLost() bool { return m.idsLost }

// ProvesNewID reports whether a request's since value proves that its id was first used in the current generation. The
// value must not have expired.
func ProvesNewID(hasSince bool, since uint64) bool { return hasSince && since&sinceOfCall == 0 }

// MayHaveCommitted reports whether t aborted, although a transaction with its id may have committed in a lost
// history. No caller is told ABORT for it (P10). t may be nil.
func (t *Txn) MayHaveCommitted() bool {
	return t != nil && t.Reason != nil && t.Reason.Code == ReasonMayHaveCommitted
}

// Resolved reports whether t records only an operator's decision about a transaction that the log has lost.
func (t *Txn) Resolved() bool { return t.Refused && t.Acknowledged }
