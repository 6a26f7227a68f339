package concordat

import (
	"context"
	"encoding/json"
	"math"

	"github.com/concordat-tx/concordat/sdk/go/internal/caller"
	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Config specifies how to reach the cluster. An empty field defaults to the environment variable named in its comment.
//
// To keep Token and SigningKeys out of logs, they are neither encoded as JSON nor decoded from it.
type Config struct {
	// Nodes are the URLs of the nodes' HTTP interfaces (CONCORDAT_HTTP_NODES, separated by commas). http:// works only
	// with nodes that run with --insecure.
	Nodes []string
	// Credentials is the path of a PEM file containing the client's certificate, CAs and key, or of a directory
	// containing tls.crt, tls.key and ca.crt (CONCORDAT_CREDENTIALS). The files are reloaded for each new connection.
	Credentials string
	// Token is a bearer token to use instead of a certificate (CONCORDAT_TOKEN, unless Credentials is set here).
	Token string `json:"-"`
	// CA is the path of a PEM file of trusted CAs (CONCORDAT_CA). It defaults to the CAs in the credentials, or else
	// the system's trust store.
	CA string
	// SigningKeys are the secrets shared by callers and services (CONCORDAT_SIGNING_KEYS, separated by commas). Each
	// key must be at least 32 printable ASCII characters. Calls are signed with the first key. Without a key, a run can
	// use its own pools but cannot call services.
	SigningKeys []string `json:"-"`
	// Tracer records a span for each transaction, and propagates it to services and nodes. It may be nil.
	Tracer Tracer
}

// A Client begins and commits transactions. It is safe for concurrent use, so one per process is enough.
type Client struct {
	caller  *caller.Client
	cluster *cluster.Client // nil in test mode
}

// NewClient checks the configuration and reads the credentials. It does not connect.
func NewClient(config Config) (*Client, error) {
	tracer := wire.OrNoTracer(config.Tracer)
	at, err := cluster.NewClient(cluster.Config{Nodes: config.Nodes, Credentials: config.Credentials, Token: config.Token, CA: config.CA, Tracer: tracer})
	if err != nil {
		return nil, err
	}

	keys, err := wire.LoadKeys(config.SigningKeys)
	if err != nil {
		return nil, err
	}
	return &Client{caller.NewClient(at, keys, tracer), at}, nil
}

// Close closes the client's connections. Runs in progress finish, and new ones fail.
func (c *Client) Close() {
	if c.cluster != nil {
		c.cluster.Close()
	}
}

// A Branch describes the work for one participant as a payload, which the participant executes and prepares.
type Branch struct {
	// Participant is the name under which the participant is registered in the cluster.
	Participant string
	// Payload is encoded with [json.Marshal], and must not exceed 64 KiB. Use [json.RawMessage] for encoded JSON.
	Payload any
}

// Result describes a transaction. After an error, only ID is set.
type Result struct {
	// ID is the id of the transaction, or of its last run.
	ID string
	// Committed reports whether the transaction has committed. It is false after an error. It is also false if
	// Transaction was called inside another run, because that run has not committed yet.
	Committed bool
	// OnePhase is true if the run committed without involving the cluster; see [WithOnePhaseCommit].
	OnePhase bool
	// Pending lists the participants that have not applied the commit yet. They will apply it, but until then, reads
	// from them may not see the changes.
	Pending []string
	// Results maps each participant to the result of its payload, if it returned one. A result that is not JSON is
	// represented as a base64-encoded JSON string.
	Results map[string]json.RawMessage
}

// Transaction calls f and atomically commits everything that f did with its context: statements on wrapped pools, calls
// through [Transport], and payloads added with [AddBranch]. It waits until every branch has committed, so subsequent
// reads see the changes. If that takes more than about 5 s, it lists the remaining participants in [Result.Pending].
//
// If f returns an error or panics, everything is rolled back and the error or panic is propagated. After a conflict,
// such as a deadlock, Transaction rolls back and returns [ErrConflict]. It calls f again only if [WithMaxRetries] allows
// that. A failure detected by the library or the cluster is returned as an [*Error], which wraps f's error if there
// was one.
//
// Under overload, a run may have to wait before it begins, for at most half of its timeout; see [ErrOverloaded].
// Once the cluster has had no leader for 5 s, Transaction fails at once with the reason NO_LEADER, which says nothing
// about earlier uses of a chosen id. To wait instead, give ctx a deadline that is longer than the default.
//
// If ctx already belongs to a run, f joins that run. An error from f then fails the run with [ErrRollbackOnly].
func (c *Client) Transaction(ctx context.Context, f func(ctx context.Context) error, options ...Option) (Result, error) {
	return public(c.caller.Transaction(ctx, f, collect(caller.Options{}, options)))
}

// Submit atomically commits payloads in 1 to 64 participants. If a node fails, Submit resends the request to other
// nodes until ctx's deadline, or for 30 s if there is none. It returns [ErrAborted] if a participant rejects its
// payload. Repeating a call with the same payloads and the same [WithID] returns the original outcome.
//
// Calling Submit inside a run is an error, because it would commit independently of the run. Use [AddBranch] instead,
// or an [Outside] context if you want an independent commit.
func (c *Client) Submit(ctx context.Context, branches []Branch, options ...Option) (Result, error) {
	switch {
	case request.From(ctx) != nil:
		return Result{}, &Error{ErrorName: "wrong-context", Message: "Submit inside a run would commit independently; use AddBranch, or a context from concordat.Outside if it may commit independently"}
	case len(branches) == 0:
		return Result{}, &Error{Reason: "INVALID_ARGUMENT", Message: "Submit needs 1 to 64 branches, got none"}
	}

	add := func(ctx context.Context) error {
		for _, branch := range branches {
			if err := AddBranch(ctx, branch); err != nil {
				return err
			}
		}
		return nil
	}
	// A retry runs none of the application's code, so it needs no consent.
	return public(c.caller.Submit(ctx, add, collect(caller.Options{MaxRetries: math.MaxInt}, options)))
}

// Get returns the result of a committed transaction. It returns [ErrAborted] if the transaction aborted,
// [ErrUnknownOutcome] while it is undecided, and [ErrNotFound] if the cluster does not know the id. Any other error
// explains why the cluster did not answer by ctx's deadline, or within 30 s if there is none.
//
// The cluster does not log read-only runs, one-phase commits, or runs that rolled back before requesting a commit.
func (c *Client) Get(ctx context.Context, id string) (Result, error) {
	return public(c.caller.Get(ctx, id))
}

// public converts a result and an error to this package's types. Application errors are returned unchanged.
func public(result cluster.Result, err error) (Result, error) {
	if e, ok := err.(*wire.Error); ok {
		err = publicError(e)
	}
	return Result(result), err
}
