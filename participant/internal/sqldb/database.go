// Package sqldb has the interfaces between the server and the resource managers of SQL databases.
package sqldb

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Database is an optional interface for a ResourceManager whose data are in a shared database server.
type Database interface {
	// Census lists all prepared transactions, including those of other programs, oldest first. It is read-only.
	Census(ctx context.Context) (*pb.CensusResponse, error)
	// Diagnose checks version, settings and privileges. It is read-only. When ctx ends, it returns the findings that it
	// has, and reports the other checks as not checked.
	Diagnose(ctx context.Context) ([]*pb.Finding, error)
}

// ApplicationDatabase is an optional interface for a Database in which applications prepare branches on their own
// connections (docs/design/interactive-protocol.md). The Server finds those branches, asks for their outcomes and applies the
// leader's decisions. The database stores the receipt.Owner from which applications name their branches: Bind updates
// its cluster and generation, and FailoverDatabase.Admit its epoch.
//
// Methods are safe for concurrent use, even by several processes, and while a caller settles its own branch.
type ApplicationDatabase interface {
	Database
	// Poll is the Server's only frequent call while the database is idle, so it must be one read-only statement. The
	// Server calls it once a second, never concurrently.
	Poll(ctx context.Context) (PollResult, error)
	// PreparedApplications returns the prepared application branches of this cluster and participant, of any
	// generation and epoch. While the database is busy, the Server calls it five times a second. It counts each Timeout
	// from its first sight of the branch. A database that knows that the timeout has passed may set it to 0.
	// A database that is slow or locked may report a branch a few seconds late.
	PreparedApplications(ctx context.Context) ([]receipt.Branch, error)
	// SettleApplications applies decisions and returns one Settlement for each, in the same order. It settles nothing
	// on an instance that is neither admitted nor that of FailoverDatabase.Use, and presumes nothing unless it is admitted.
	//
	//   - A branch that is prepared is committed or rolled back: Done. If the abort is Presumed and the branch's epoch
	//     is below Admission.UncheckedBelow, it stays prepared: Kept.
	//   - A branch that is not prepared is judged by its marker, which is read afterwards. With a marker, a commit is
	//     Done and an abort HEURISTIC_COMMIT. Without one, an abort is Done and a commit HEURISTIC_HAZARD.
	//   - A branch that could not be settled now, for example because its caller is settling it, gets a Settlement
	//     with only a Message.
	SettleApplications(ctx context.Context, decisions []ApplicationDecision) ([]resource.Settlement, error)
	// Markers returns the markers of at most limit committed branches of this participant, in ascending order and greater
	// than after. It omits a marker that a service watches until 60 s after the branch's timeout (A8).
	Markers(ctx context.Context, after string, limit int) ([]Marker, error)
	// DeleteMarkers deletes the markers of branches. It never waits for a prepared branch.
	DeleteMarkers(ctx context.Context, branches []receipt.Branch) error
}

// PollResult is the result of ApplicationDatabase.Poll.
type PollResult struct {
	Incarnation string // as in resource.Identity
	// Branches must be set if an application branch is running, or has been prepared since the last call and still is.
	// It may also be set for other signs of work, but not for a state that can last, such as a marker that must stay.
	Branches bool
}

// The minimum number of connections that each resource manager needs.
const (
	MinPostgresConnections = 6
	MinMySQLConnections    = 10
)

// ConnectionLimiter is an optional interface for a Database that limits its connections to the server.
type ConnectionLimiter interface {
	// ConnectionLimits returns that limit and the server's. It is read-only.
	ConnectionLimits(ctx context.Context) (*pb.ConnectionLimits, error)
}

// Warmer is an optional interface for a Database that closes unused sessions.
type Warmer interface {
	// KeepWarm keeps the sessions that one branch needs open for a few more seconds. While the Server expects a branch, it
	// calls KeepWarm about every 2 s, and never concurrently.
	KeepWarm(ctx context.Context)
}

// Marker is the row that a committed application branch has left.
type Marker struct {
	receipt.Branch
	// Age is the time since the branch began, by the database's clock.
	Age time.Duration
}

// HoldEnder is an optional interface for an ApplicationDatabase that can end the sessions of lost holds (A9). The
// Server never calls its methods concurrently.
type HoldEnder interface {
	// LongRunning returns the receipt.RunTag of each held branch that has been running for about half a second
	// and is not prepared. It may return other tags too. While the database is busy, the Server calls it twice a second.
	LongRunning(ctx context.Context) (tags []uint32, err error)
	// EndRuns ends the sessions that hold a branch of one of the runs, each ID:RUN, and returns their ids. It may miss
	// a branch that the last LongRunning has not reported.
	EndRuns(ctx context.Context, runs []string) (sessions []uint64, err error)
}

// SessionEnder is an optional interface for an ApplicationDatabase whose own timeouts do not limit a whole branch (L9).
type SessionEnder interface {
	// EndExpired ends the sessions of application branches that are not prepared and are past their deadline, and
	// returns their ids. It gives a running application a moment to roll back. While the database is busy, the Server
	// calls it four times a second, never concurrently.
	EndExpired(ctx context.Context) (sessions []uint64, err error)
}

// SupportChecker is an optional interface for a Database whose server can become unsupported while it is in use, through
// an upgrade, a failover or a changed setting. The database then refuses new branches by itself, and still settles prepared ones.
type SupportChecker interface {
	// CheckSupport says why new branches are refused, and how to correct that. The result is empty if they are accepted.
	CheckSupport(ctx context.Context) (problem string, err error)
}

// HazardFinder is an optional interface for a Database in which a migration or a setting can silently break atomicity.
type HazardFinder interface {
	// FindHazards names the hazards that no administrator has accepted, and their objects. The result is empty if there are
	// none. The Server calls it four times a minute, never concurrently, so it must be cheap while nothing changes.
	FindHazards(ctx context.Context) (summary string, err error)
}

// BlockerFinder is an optional interface for a Database in which a statement that waits for a prepared branch can keep
// the agent from settling that branch: see the exceptions of P17.
type BlockerFinder interface {
	// FindBlocker returns the session of such a statement, or nil. The Server calls it only while a branch is overdue.
	FindBlocker(ctx context.Context) (*Blocker, error)
}

// Blocker is the result of BlockerFinder.FindBlocker. It omits the blocking statement's text, which may contain secrets.
type Blocker struct {
	Session      uint64
	User, Client string // untrusted, and not necessarily UTF-8
	Table        string
	Cancel       string // the SQL with which an administrator cancels the statement
}

// ApplicationDecision is the decision of an application branch.
type ApplicationDecision struct {
	receipt.Branch
	Commit bool
	// Presumed means that the abort comes only from a refusal of the run (A7).
	Presumed bool
	// ExpectPrepared means that the leader expects the branch to be still prepared, so the agent may skip its lookup.
	// That changes the cost of applying the decision, but never the result.
	ExpectPrepared bool
}

// Kept is the Settlement of an application branch that waits for an operator.
var Kept = resource.Settlement{Message: "the branch is older than a restore of the database, and the cluster has no record of its run"}
