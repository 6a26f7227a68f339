package concordat

import (
	"database/sql"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/caller"
)

// An Option configures one transaction.
type Option func(*caller.Options)

// WithID sets the transaction id, which acts as an idempotency key. The transaction commits at most once, no matter how
// often it is invoked, for as long as the cluster remembers the id (one hour by default).
//
// The id must be 1 to 48 characters from [A-Za-z0-9._-], and start with the id prefix that the cluster has granted to
// this client. It can be reused after the function returns an error, but not after the cluster has logged an abort.
func WithID(id string) Option {
	return func(o *caller.Options) {
		o.ID = id
		o.ChosenID = true
	}
}

// WithTimeout sets the time limit for each run, which also bounds how long a crashed caller can hold locks. The default
// is 10 s and the maximum is 60 s. For [Client.Submit], it limits the voting phase: 50 ms to 60 s, and 5 s by default.
func WithTimeout(d time.Duration) Option { return func(o *caller.Options) { o.Timeout = d } }

// WithMaxRetries lets the function run again after a conflict, up to n times. By default it runs only once, because a
// retry repeats the side effects of the function and of the handlers that it calls. With [math.MaxInt], the transaction
// retries until the deadline of its context, or for 30 s if there is none.
//
// A run that may be retried waits about a second for a lock, and then frees its connections and starts again. The last
// run waits until its timeout, unless it is the victim of a deadlock, or has waited for another global transaction for
// between 25% and 50% of that timeout.
func WithMaxRetries(n int) Option { return func(o *caller.Options) { o.MaxRetries = n } }

// WithName names this kind of transaction in 'concordat tx list', the console and traces. Do not include user data.
//
// After a deadlock or a lock timeout, the client assumes for 10 s that transactions with this name tend to deadlock, and
// gives those that may be retried a short lock timeout. The name defaults to the function's name, so set it explicitly
// if a shared wrapper passes the same function literal for different kinds of work. [Client.Submit] has no default name.
func WithName(name string) Option { return func(o *caller.Options) { o.Name = name } }

// WithIsolation sets the isolation level in the caller's own databases. By default, the first statement or BeginTx
// determines the level, and requesting a stricter one later fails the run. Services choose their own level; see
// [Route].
//
// [sql.LevelSerializable] makes the transaction serializable across all its databases, with respect to other
// serializable transactions. Every route that it calls must declare the same level. Expect more conflicts and retries.
//
// While the function is running, it may still read inconsistent data, such as a debit without the matching credit. Such
// a run cannot commit. Do not trust the values you read until Transaction has succeeded.
//
// A serializable transaction needs [WithHold] to continue after a failed call, or to use the same database in two
// calls. It cannot use [AddBranch], [Independent] or read replicas, all of which fail with [ErrRollbackOnly].
//
// A nested Transaction can request this level only if the outer transaction is serializable. Otherwise it fails with
// ErrRollbackOnly. See docs/guides/isolation.md for the guarantees.
func WithIsolation(level sql.IsolationLevel) Option {
	return func(o *caller.Options) { o.Isolation = branch.LevelName(level) }
}

// WithHold allows the function to call a service more than once, for example to create an order, add a line and read it
// back. Each service keeps its database transaction open between calls, so later calls see earlier writes, and the
// database's isolation guarantees apply. Without this option, a second call fails with [ErrSecondCall].
//
// Every service needs a [ServiceConfig.Name], and occupies a connection until the transaction ends. Concurrent calls
// run one at a time, and the commit takes one extra request per service.
func WithHold() Option { return func(o *caller.Options) { o.Hold = true } }

// WithOnePhaseCommit allows a run that used only one wrapped pool to commit directly, skipping the prepare and the
// cluster. This is about twice as fast. A run still uses two-phase commit if it calls a service, adds a payload, is
// serializable, or uses [WithID]. [Result.OnePhase] reports which protocol was used.
//
// A one-phase commit is an ordinary database commit, of which the cluster keeps no record. As a result:
//   - It does not appear in [Client.Get], the console or the list of lost commits.
//   - If the database's response is lost, you get [ErrUnknownOutcome] and must inspect the data. No callbacks run.
//   - A former primary that is still running after a failover will accept the commit.
//
// The option is ignored for a nested Transaction and in test mode.
func WithOnePhaseCommit() Option { return func(o *caller.Options) { o.OnePhase = true } }

// WithNoReadWaits lets the function's reads go on without waiting for other transactions.
//
// By default, a read on which a write may depend first waits for the undecided transactions that have changed its rows,
// so that code under a mutex sees what the previous holder has committed locally. Use this option if the function locks
// the rows on which it decides. Services choose for themselves; see [Route]. The option is ignored for a nested
// Transaction.
func WithNoReadWaits() Option { return func(o *caller.Options) { o.NoReadWaits = true } }

func collect(all caller.Options, options []Option) caller.Options {
	for _, option := range options {
		option(&all)
	}
	return all
}
