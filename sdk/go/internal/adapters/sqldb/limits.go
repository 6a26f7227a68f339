package sqldb

import (
	"database/sql"
	"log"
)

const (
	// checkInterval is how many times a connection is used between checks. Checks are rare because they lock both
	// pools.
	checkInterval = 64

	// manyClosed is the warning threshold for the number of connections closed because of the pool's idle limit. A
	// smaller number could be due to a few load spikes.
	manyClosed = 100
)

// checkLimits warns once if the application appears to have set limits on the wrapper instead of its own pool. The
// mistake is easy to make because both are a *sql.DB, but only the application's pool contains real connections.
func (c *connector) checkLimits() {
	if c.warnedOfLimits.Load() {
		return
	}

	if sign := signOfMisplacedLimits(c.wrapped.Stats(), c.db.Stats()); sign != "" && !c.warnedOfLimits.Swap(true) {
		log.Printf("concordat: %s. Limits that are set on the result of WrapDB, or on GORM's db.DB(), do not affect "+
			"the underlying connections: call SetMaxOpenConns, SetMaxIdleConns and the others on your own pool, "+
			"before you wrap it. This is logged once [pool-limits]", sign)
	}
}

// signOfMisplacedLimits describes the evidence that limits were set on the wrapper, or returns "" if there is none.
// The arguments are the statistics for the wrapper (wrapped) and for the application's pool (own).
func signOfMisplacedLimits(wrapped, own sql.DBStats) string {
	// Stats does not report SetMaxIdleConns. If that was called on the wrapper, however, the real pool still has its
	// small default, and keeps closing connections. Ignore a pool with no idle connections at all: pgx's OpenDBFromPool
	// is configured that way on purpose, and "closing" only returns a connection to pgx.
	keepsTooFewIdle := own.MaxIdleClosed >= manyClosed && own.Idle > 0

	switch {
	case wrapped.MaxOpenConnections > 0, wrapped.MaxIdleClosed+wrapped.MaxIdleTimeClosed+wrapped.MaxLifetimeClosed > 0:
		return "a limit is set on a wrapped pool"
	case keepsTooFewIdle:
		return "the pool passed to WrapDB keeps closing and opening connections, which is slow, because its limit on idle connections is too low"
	}
	return ""
}
