package concordat

import (
	"database/sql"
	"math"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/caller"
)

// An Option configures one transaction.
type Option func(*caller.Options)

// WithID chooses the transaction's id, as an idempotency key: it commits at most once however often it is called, while
// the cluster remembers the id (an hour by default). An id has 1 to 48 of [A-Za-z0-9._-], and starts with the prefix of the
// client's grant. An abort that the cluster has logged uses up the id; an error of the function does not.
func WithID(id string) Option { return func(o *caller.Options) { o.ID, o.ChosenID = id, true } }

// WithTimeout limits each run, and with it how long a caller that dies can keep locks. The default is 10 s, and the
// maximum 60 s. For [Client.Submit] it limits the time for voting: 50 ms to 60 s, 5 s by default.
func WithTimeout(d time.Duration) Option { return func(o *caller.Options) { o.Timeout = d } }

// WithMaxRetries limits how often the function runs again; 0 means one run. By default only the deadline limits that.
// A run that will not be retried waits longer for a lock: a quarter to a half of its timeout.
func WithMaxRetries(n int) Option { return func(o *caller.Options) { o.MaxRetries = n } }

// WithName names the kind of transaction, for 'concordat tx list', the console and traces. It must not contain user data.
//
// After a lock timeout, the client assumes for 10 s that transactions of this
// name deadlock, and retries them instead of letting them wait. The default is the name of the function, so set one if a
// shared wrapper passes the same function literal for different work.
func WithName(name string) Option { return func(o *caller.Options) { o.Name = name } }

// WithIsolation sets the isolation level in the caller's own databases. By default the first statement or BeginTx
// decides, and asking for a stricter level later fails the run. Services choose their own; see [Route].
//
// [sql.LevelSerializable] makes the transaction serializable across all its databases, together with all others that ask
// for it. Every route that it calls must declare that level too.
// Such a transaction has more conflicts, which are retried, and what the function has read
// is valid only once Transaction has succeeded. To go on after a failed call, or to call one database twice, it needs
// [WithHold]. [AddBranch], [Independent] and read replicas fail with [ErrRollbackOnly], and so does a nested Transaction
// that asks for this level in a weaker one. docs/guides/isolation.md says what holds.
func WithIsolation(level sql.IsolationLevel) Option {
	return func(o *caller.Options) { o.Isolation = branch.LevelName(level) }
}

// WithHold lets the function call a service several times, as in "create an order, add a line, read it back". Each service
// then holds its database transaction open between the calls, so they read each other's writes, and have the isolation
// of that database. Without it, a second call fails with [ErrSecondCall].
//
// Every service needs a [ServiceConfig.Name], and keeps a connection until the transaction ends. Parallel calls run one after
// the other, and the commit takes one more request to each service.
func WithHold() Option { return func(o *caller.Options) { o.Hold = true } }

// WithOnePhaseCommit lets a run that has used only one wrapped pool commit there directly, without a prepare and without
// the cluster. That is about twice as fast. It does not apply to a run that has started a call, has a payload, is serializable,
// or has [WithID]; those commit as always. [Result.OnePhase] tells which way a run has committed.
//
// Such a run is a local transaction, and gives up what the cluster's record provides:
//   - [Client.Get], the console and the list of lost commits omit it.
//   - If the answer to its commit is lost, the error is [ErrUnknownOutcome], and only the data tell the outcome.
//     No callback runs then.
//   - A former primary that still runs accepts it.
//
// On a nested Transaction and in test mode, the option has no effect.
func WithOnePhaseCommit() Option { return func(o *caller.Options) { o.OnePhase = true } }

func collect(options []Option) caller.Options {
	all := caller.Options{MaxRetries: math.MaxInt}
	for _, option := range options {
		option(&all)
	}
	return all
}
