package concordat

import (
	"context"
	"encoding/json"

	"github.com/concordat-tx/concordat/sdk/go/internal/caller"
	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Config says how to reach the cluster. Each empty field is read from the variable that its comment names.
type Config struct {
	// Nodes are the URLs of the nodes' HTTP interfaces (CONCORDAT_HTTP_NODES, separated by commas). http:// works only
	// with nodes that run with --insecure.
	Nodes []string
	// Credentials is the path of a PEM file with the client's certificate, its CAs and its key, or of a directory with
	// tls.crt, tls.key and ca.crt (CONCORDAT_CREDENTIALS). It is read again for each new connection.
	Credentials string
	// Token replaces the certificate (CONCORDAT_TOKEN, unless Credentials is set here).
	Token string
	// CA is the path of a PEM file with the CAs to trust (CONCORDAT_CA). The default is the CAs of the credentials, or
	// without those the system's.
	CA string
	// SigningKeys are the secrets that callers and services share (CONCORDAT_SIGNING_KEYS, separated by commas). Each has
	// at least 32 printable ASCII characters, and the first signs the calls. Without one, a run can use only its own pools.
	SigningKeys []string
	// Tracer records a span for each transaction, and passes it on to services and nodes. It may be nil.
	Tracer Tracer
}

// A Client begins and commits transactions. It is safe for concurrent use; a process needs one.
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

// A Branch is the work of one participant, as a payload that the participant prepares.
type Branch struct {
	// Participant is the registered name.
	Participant string
	// Payload is encoded by [json.Marshal], to at most 64 KiB. Use a [json.RawMessage] for JSON text.
	Payload any
}

// Result describes a transaction. After an error, only ID is set.
type Result struct {
	// ID is the id of the transaction, or of its last run.
	ID string
	// Committed is true unless there is an error, or the function has joined a run that has not ended yet.
	Committed bool
	// OnePhase is true if the run has committed without the cluster: see [WithOnePhaseCommit].
	OnePhase bool
	// Pending names the participants that have not applied the commit yet, so that a read there may not see it.
	// They will apply it.
	Pending []string
	// Results has the result of each payload that returned one, by participant. One that is not JSON is a string in base64.
	Results map[string]json.RawMessage
}

// Transaction calls f, and commits all that f has done with its context, or nothing: statements on wrapped pools, calls
// through [Transport], and the payloads of [AddBranch]. It returns when every branch is committed, so the next read
// sees it, or after about 5 s with [Result.Pending].
//
// If f returns an error or panics, all is rolled back, and Transaction returns that error or panics too. After a
// conflict it rolls back and retries f, until the deadline of ctx, or for 30 s if it has none. So f must have no other
// effects; see [AfterCommit] and [WithMaxRetries]. All other errors are an [*Error], which wraps the error of f if there
// was one.
//
// If ctx belongs to a run already, f joins that run, and an error of f makes it fail with [ErrRollbackOnly].
func (c *Client) Transaction(ctx context.Context, f func(ctx context.Context) error, options ...Option) (Result, error) {
	return public(c.caller.Transaction(ctx, f, collect(options)))
}

// Submit commits the payloads of 1 to 64 participants, or none of them. It repeats the request at other nodes until the
// deadline of ctx, or for 30 s if it has none. If a participant rejects its payload, the error is [ErrAborted].
// A repeated call [WithID] and the same payloads returns the first outcome.
//
// Inside a run it is an error, because it would commit alone: use [AddBranch], or an [Outside] context.
func (c *Client) Submit(ctx context.Context, branches []Branch, options ...Option) (Result, error) {
	switch {
	case request.From(ctx) != nil:
		return Result{}, &Error{Message: "Submit inside a run would commit alone; use AddBranch, or a context of concordat.Outside if it may commit alone"}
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
	return public(c.caller.Submit(ctx, add, collect(options)))
}

// Get returns the result of a committed transaction. Otherwise the error is [ErrAborted], [ErrUnknownOutcome] while it
// is undecided, [ErrNotFound], or says why the cluster did not answer until the deadline of ctx, or for 30 s.
// The cluster logs no run that was rolled back before its commit, that only read, or that committed in one phase.
func (c *Client) Get(ctx context.Context, id string) (Result, error) {
	return public(c.caller.Get(ctx, id))
}

// public gives a result and an error the types of this package. An error of the application stays as it is.
func public(result cluster.Result, err error) (Result, error) {
	if e, ok := err.(*wire.Error); ok {
		err = &Error{e.ID, e.Reason, e.Participant, e.Message, e.Kind, e.Causes}
	}
	return Result(result), err
}
