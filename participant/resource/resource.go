package resource

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Manager executes branches on a participant's data: an embedded store, a database or a service. It
// also stores the Binding and the journal, one JournalEntry per transaction id. participant.Serve, called
// the server below, does the rest.
//
// Every implementation must follow these rules, which package conformance checks:
//
//   - Prepare, Commit and Rollback load the id's JournalEntry, call its OnPrepare, OnCommit or OnRollback, and
//     follow the verdict. This handles duplicate, late and reordered requests.
//   - The new entry is stored in the same atomic write as the change to the data.
//   - A method returns success only after its write is durable.
//   - A prepared branch keeps its locks and remains committable, even across a crash, until Commit or Rollback
//     settles it. It never times out.
//   - Methods are safe for concurrent use. One server serialises Prepare, Commit and Rollback per id, but
//     processes that share a database must also exclude each other there.
type Manager interface {
	// Name returns the participant's name: 1 to 64 bytes of [a-z0-9-].
	Name() string
	// Identity returns the stored identity, including the latest durable Binding.
	Identity(ctx context.Context) (Identity, error)
	// Bind stores b durably. The server calls it before it acts on the first request of a new term or
	// generation, and never with an older b than before. If processes share the data, use Binding.Raise.
	Bind(ctx context.Context, b Binding) error
	// Prepare executes w.Payload and votes. It returns Prepared once the work is durable, or Aborted if the work
	// left no effect. ctx ends when the prepare budget expires or a Rollback of the branch arrives; work that is
	// not durable by then must be undone.
	//
	// An error is not a vote. The server retries Transient and Unavailable errors. When it gives up, it votes
	// ABORTED only if Held lists no branch with this id.
	Prepare(ctx context.Context, w Work) (Vote, error)
	// Commit makes the effects of a prepared branch visible and releases its locks. It must be idempotent, and
	// must not return Done for an unknown branch. After an error, the server retries indefinitely.
	Commit(ctx context.Context, ref Ref) (Settlement, error)
	// Rollback undoes a prepared branch and releases its locks. For an unknown branch it stores a tombstone,
	// which rejects a late Prepare. It must be idempotent, and is retried like Commit.
	Rollback(ctx context.Context, ref Ref) (Settlement, error)
	// Held returns all prepared branches, oldest first, including those prepared before a restart or by another
	// process. The server calls it in Open and every few seconds, and inquires about them.
	Held(ctx context.Context) ([]PreparedBranch, error)
	// Finished returns at most limit of the branches that JournalEntry.Finished lists, as candidates for Forget.
	// It must use a stable order, ideally oldest first, or continue where the last call stopped.
	Finished(ctx context.Context, limit int) ([]Ref, error)
	// Forget removes refs from the journal (see JournalEntry.Forget) and raises the stored floor to floor, in
	// one atomic write. From then on the floor rejects late Prepares of these branches.
	Forget(ctx context.Context, floor Attempt, refs []Ref) error
}

// Identity identifies a participant's data.
type Identity struct {
	Kind string // for example "kv" or "postgres"
	// Incarnation is a random, non-empty id created with the data. A restored backup needs a new one.
	Incarnation string
	Binding     Binding // zero before the first Bind
}

// Binding records the cluster that the data belong to and the newest generation and term seen. The fence of
// each request is checked against it.
type Binding struct {
	ClusterID  string
	Generation uint32
	Term       uint64
	Floor      Attempt // a Prepare of an older attempt is rejected
}

// Raise merges next into the stored binding b, which another process may have advanced: it keeps the newer term
// and the higher floor. It fails with WRONG_CLUSTER if b belongs to another cluster.
func (b Binding) Raise(next Binding) (Binding, error) {
	if b.ClusterID != "" && b.ClusterID != next.ClusterID {
		return b, rpc.Errorf(rpc.ReasonWrongCluster, "the data belong to cluster %s, not to %s", b.ClusterID, next.ClusterID)
	}
	if next.Generation < b.Generation || next.Generation == b.Generation && next.Term < b.Term {
		next.Generation = b.Generation
		next.Term = b.Term
	}
	next.Floor = Newer(next.Floor, b.Floor)
	return next, nil
}

// Attempt is one try to run a transaction. Attempts are ordered by their fields Generation, Term and Sequence, as the
// methods Less and Compare report.
type Attempt = fsm.Attempt

// Digest identifies a payload: the first 16 bytes of its SHA-256.
type Digest = fsm.Digest

// Ref identifies a branch by its transaction id, its attempt and the digest of its payload.
type Ref struct {
	ID      string
	Attempt Attempt
	Digest  Digest
}

// String returns ID@ATTEMPT.
func (r Ref) String() string { return r.ID + "@" + r.Attempt.String() }

// Work is the input of Prepare.
type Work struct {
	Ref
	Priority Attempt // the transaction's first attempt; the older one wins a lock conflict
	Payload  []byte  // as submitted by the client; at most 64 KiB
}

// Vote is the result of Prepare. See Prepared and Aborted.
type Vote struct {
	Kind pb.Vote
	// Code and Message give the reason if Kind is ABORTED. Message is truncated to 512 bytes.
	Code    pb.Reason_Code
	Message string
	// BlockedBy optionally names the transaction that holds the lock, if Code is CONFLICT. The leader retries
	// once that transaction is decided.
	BlockedBy string
	// Result is returned to the client. If it exceeds 64 KiB, the server rolls back and votes ABORTED.
	Result []byte
}

// Prepared returns a yes vote: the work is durable and a later Commit will succeed.
func Prepared(result []byte) Vote { return Vote{Kind: pb.Vote_VOTE_PREPARED, Result: result} }

// Aborted returns a no vote: the branch left no effect.
func Aborted(code pb.Reason_Code, message string) Vote {
	return Vote{Kind: pb.Vote_VOTE_ABORTED, Code: code, Message: message}
}

// Refusal is the error of participant.Refuse and participant.Conflict. If application code returns it, even wrapped,
// the Manager votes Aborted with its Code and Message.
type Refusal struct {
	Code    pb.Reason_Code
	Message string
}

func (r *Refusal) Error() string { return r.Message }

// Settlement is the result of Commit and Rollback, usually copied from a SettleVerdict.
type Settlement struct {
	// Settled is DONE if the decision is durable, from this call or an earlier one. It is a heuristic if the
	// branch had the opposite or an unknown outcome, and UNSPECIFIED if another attempt of the id is held.
	Settled pb.Settled
	Message string // explains any result other than DONE
}

// Done acknowledges a decision.
var Done = Settlement{Settled: pb.Settled_SETTLED_DONE}

// PreparedBranch is a branch that waits for its decision.
type PreparedBranch struct {
	Ref
	Priority Attempt
	Since    time.Time // when this process prepared or recovered the branch
}

// Newer returns the newer of two attempts.
func Newer(a, b Attempt) Attempt {
	if a.Less(b) {
		return b
	}
	return a
}
