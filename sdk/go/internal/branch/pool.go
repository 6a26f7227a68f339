package branch

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Conn is a connection that a branch has taken from a pool.
type Conn interface {
	// Exec runs SQL without arguments, and does not cache it. In PostgreSQL it may be several statements.
	Exec(ctx context.Context, sql string) error
	// Query returns the last column of each row; NULL is "".
	Query(ctx context.Context, sql string, args ...any) ([]string, error)
	// Begin begins an ordinary transaction through the driver, for test mode. isolation may be empty.
	Begin(ctx context.Context, isolation string) (end func(commit bool) error, err error)
	// Physical returns a comparable value that identifies the driver's connection, or nil if there is none.
	Physical() any
	// Release returns the connection to its pool, or closes it.
	Release(discard bool)
}

// Pool describes a wrapped pool.
type Pool struct {
	Key         any // the application's pool
	Connect     func(context.Context) (Conn, error)
	Size        func() int                   // the limit of its connections, or 0
	Open        func() int                   // how many connections it has now
	Lenient     bool                         // it is not strict
	TenantFrom  func(context.Context) string // may be nil
	Participant string
	KnownDriver bool // its errors surely have a SQLSTATE that codes can read

	// What earlier branches have learned about the database. Each is nil at first.
	version  atomic.Pointer[string]
	database atomic.Pointer[string]
	name     atomic.Pointer[string] // of its participant

	listsSettings atomic.Bool // begin_branch has said that the table concordat.setting has a row
	receipts      lastReceipts

	places sync.Map // see Places
}

// ParticipantName returns the name of the pool's participant, or "" while that is unknown.
func (p *Pool) ParticipantName() string {
	if name := p.name.Load(); name != nil {
		return *name
	}
	return p.Participant
}

// Check returns an error for an invalid option.
func (p *Pool) Check() error {
	if p.Participant != "" && !wire.ValidParticipant(p.Participant) {
		return fmt.Errorf("concordat: participant must be 1 to 64 of [a-z0-9-], but WithParticipant got %q", p.Participant)
	}
	return nil
}

// SameAs reports whether a request has one branch for both pools.
func (p *Pool) SameAs(other *Pool) bool {
	return p.Key == other.Key && p.Participant == other.Participant
}

// Places returns the semaphore for the held branches of the services that have this limit.
func (p *Pool) Places(limit int) chan struct{} {
	semaphore, _ := p.places.LoadOrStore(limit, make(chan struct{}, limit))
	return semaphore.(chan struct{})
}

func first(values []string, err error) (string, error) {
	if err != nil || len(values) == 0 {
		return "", err
	}
	return values[0], nil
}
