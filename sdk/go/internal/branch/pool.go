package branch

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file defines what a branch needs from a connection pool. The adapters for database/sql and pgx each implement
// Conn and fill in a Pool, so the rest of the library does not depend on a driver.

// A Querier sends the library's own SQL on a connection, or in one of the application's ordinary transactions.
type Querier interface {
	// Exec executes SQL, and discards any rows. Without arguments, it bypasses the statement cache, and PostgreSQL accepts
	// several statements.
	Exec(ctx context.Context, sql string, args ...any) error
	// Query returns the rows of a query whose columns are text.
	Query(ctx context.Context, sql string, args ...any) ([]Row, error)
}

// A Row has the values of a row, with "" for NULL.
type Row []string

func (r Row) last() string { return r[len(r)-1] }

// Conn is a connection that a branch has taken from a pool.
type Conn interface {
	Querier
	// Begin begins an ordinary transaction through the driver, for test mode. isolation may be empty.
	Begin(ctx context.Context, isolation string) (end func(commit bool) error, err error)
	// Physical returns a comparable value that identifies the driver's connection, or nil if there is none.
	Physical() any
	// Release returns the connection to its pool, or closes it.
	Release(discard bool)
}

// Pool describes a wrapped pool.
type Pool struct {
	Key         any // the application's pool, used only to detect wrappers that share a pool
	Connect     func(context.Context) (Conn, error)
	Size        func() int                   // returns the maximum number of connections, or 0 if unlimited
	Open        func() int                   // returns the number of open connections
	Lenient     bool                         // whether to allow statements without a request's context
	TenantFrom  func(context.Context) string // returns the tenant that a context selects; may be nil
	Participant string                       // the name given with WithParticipant, or empty
	KnownDriver bool                         // whether the driver is known to expose SQLSTATEs

	// Facts about the database, cached by earlier branches. The pointers are nil until then.
	version  atomic.Pointer[string]
	database atomic.Pointer[string]
	name     atomic.Pointer[string] // the participant name

	patterns patterns

	// DecidingReads belongs to package localtx, which remembers here which reads wait.
	DecidingReads atomic.Value

	settingsList atomic.Value // the SettingsList that the database has reported; nil until then

	// receipts caches each connection's latest receipt, which lets the next prepare skip a round trip.
	receipts lastReceipts

	slots sync.Map // maps a limit to its semaphore; see HoldSlots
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
		return fmt.Errorf("concordat: participant must be 1 to 64 characters from [a-z0-9-], but WithParticipant got %q", p.Participant)
	}
	return nil
}

// SameAs reports whether two wrappers refer to the same pool and participant, and therefore share a branch.
func (p *Pool) SameAs(other *Pool) bool {
	return p.Key == other.Key && p.Participant == other.Participant
}

// HoldSlots returns the semaphore that limits how many of the pool's connections may be held between calls.
// Services with the same limit share it.
func (p *Pool) HoldSlots(limit int) chan struct{} {
	semaphore, _ := p.slots.LoadOrStore(limit, make(chan struct{}, limit))
	return semaphore.(chan struct{})
}

// first returns the last column of the first row in the result of Query, or "" if there are no rows.
func first(rows []Row, err error) (string, error) {
	if err != nil || len(rows) == 0 {
		return "", err
	}
	return rows[0].last(), nil
}

// column returns the last column of each row in the result of Query. The result is never nil.
func column(rows []Row, err error) ([]string, error) {
	values := make([]string, len(rows))
	for i, row := range rows {
		values[i] = row.last()
	}
	return values, err
}
