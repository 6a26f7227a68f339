package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
)

var _ sqldb.ApplicationDatabase = (*store)(nil)

const (
	// sqlAdmitted reports whether a participant's row names this instance.
	sqlAdmitted   = `instance = ` + sqlInstance
	sqlPresumable = `SELECT ` + sqlAdmitted + `, unchecked_below FROM concordat.participant WHERE name = $1`
	// sqlPreparers returns those of the branches in $1 that are prepared, each with its role in the form that setRole expects.
	sqlPreparers = `SELECT gid, CASE WHEN pg_get_userbyid(ownerid) = current_user THEN 0 ELSE ownerid END FROM pg_catalog.pg_prepared_xact()
WHERE gid = ANY($1) AND dbid = ` + sqlThisDatabase
	// sqlEachMarker looks up the markers of the branches $1. See forEachID for its form.
	sqlEachMarker    = ` FROM unnest($1::text[]) AS u(name), LATERAL (SELECT ctid, branch FROM concordat.marker WHERE branch = u.name OFFSET 0) m`
	sqlMarked        = `SELECT m.branch, true` + sqlEachMarker
	sqlDeleteMarkers = `DELETE FROM concordat.marker WHERE ctid = ANY(ARRAY(SELECT m.ctid` + sqlEachMarker + `))`
	// sqlMarkers returns an empty name in place of one that is not printable.
	sqlMarkers = `SELECT CASE WHEN branch` + sqlIsPrintable + ` THEN branch ELSE '' END AS name, now() - created_at FROM concordat.marker
WHERE participant = $1 AND branch > $2 AND (watched_until IS NULL OR watched_until < now()) ORDER BY branch LIMIT $3`
	sqlDeleteUnprintableMarkers = `DELETE FROM concordat.marker WHERE participant = $1 AND NOT (branch` + sqlIsPrintable + `)`
)

var errNotAdmitted = participant.Transient(errors.New(sqlbranch.NotAdmitted.Message))

// PreparedApplications lists the prepared application branches of this cluster and participant.
func (s *store) PreparedApplications(ctx context.Context) (branches []receipt.Branch, err error) {
	if s.cluster.Load() == nil { // another endpoint may have bound the data
		if _, err := s.Identity(ctx); err != nil {
			return nil, err
		}
	}
	err = s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		branches, err = s.listApplications(ctx, conn)
		return err
	})
	return branches, err
}

// listApplications is PreparedApplications on conn. It updates s.applications.
func (s *store) listApplications(ctx context.Context, conn *pgx.Conn) ([]receipt.Branch, error) {
	branches, err := queryBranches(ctx, conn, `SELECT gid FROM `+sqlPreparedHere)
	if err != nil {
		return nil, fmt.Errorf("list the prepared transactions: %w", err)
	}
	s.applications.Store(int64(len(branches)))
	owner := s.owner()
	return slices.DeleteFunc(branches, func(b receipt.Branch) bool { return owner.Whose(b) != sqlbranch.Ours }), nil
}

// queryBranches returns the application branches among the names that a query selects.
func queryBranches(ctx context.Context, conn *pgx.Conn, sql string, args ...any) (branches []receipt.Branch, err error) {
	var name string
	rows, _ := conn.Query(ctx, sql, args...) // ForEachRow returns the error
	_, err = pgx.ForEachRow(rows, []any{&name}, func() error {
		if b, ok := receipt.ParseBranch(name); ok {
			branches = append(branches, b)
		}
		return nil
	})
	return branches, err
}

// applicationCall is a decision and the progress of applying it.
type applicationCall struct {
	sqldb.ApplicationDecision
	result *resource.Settlement
	role   roleID // the role that prepared the branch; see setRole
	gone   bool   // the branch is not prepared: another session has settled it
}

// SettleApplications applies decisions. It settles the prepared branches before it reads any marker, because
// maintenance of that table may be waiting for them (P17).
func (s *store) SettleApplications(ctx context.Context, decisions []sqldb.ApplicationDecision) ([]resource.Settlement, error) {
	results := make([]resource.Settlement, len(decisions))
	calls := make([]*applicationCall, len(decisions))
	for i, d := range decisions {
		calls[i] = &applicationCall{ApplicationDecision: d, result: &results[i]}
	}

	calls, err := s.settleDirectly(ctx, calls)
	if err != nil {
		return nil, err
	} else if len(calls) == 0 {
		return results, nil
	}

	prepared, err := s.findPrepared(ctx, calls)
	if err == nil && len(prepared) > 0 {
		err = s.options.writeHook(func() error {
			s.finishApplications(ctx, prepared)
			return nil
		})
	}
	if err != nil {
		return nil, err
	}

	if gone := slices.DeleteFunc(calls, func(c *applicationCall) bool { return !c.gone }); len(gone) > 0 {
		s.judgeByMarkers(ctx, gone)
	}
	return results, nil
}

// scanAdmitted reads the row of sqlPresumable, and fails unless the instance is admitted.
func scanAdmitted(row pgx.Row) (uncheckedBelow uint32, _ error) {
	var admitted bool
	if err := row.Scan(&admitted, &uncheckedBelow); err != nil || admitted {
		return uncheckedBelow, err
	}
	return 0, errNotAdmitted
}

// verb returns the first word of the statement that applies the decision.
func (c *applicationCall) verb() sqlbranch.Decision {
	if c.Commit {
		return sqlbranch.Commit
	}
	return sqlbranch.Rollback
}

func branchNames(calls []*applicationCall) []string {
	branches := make([]string, len(calls))
	for i, c := range calls {
		branches[i] = c.Name
	}
	return branches
}

// findPrepared returns the calls whose branches are prepared, and marks the others as gone.
func (s *store) findPrepared(ctx context.Context, calls []*applicationCall) (prepared []*applicationCall, err error) {
	roles := map[string]roleID{}
	batch := &pgx.Batch{}
	if s.target.Instance() == "" { // the DSN may lead to a copy
		batch.Queue(sqlPresumable, s.options.Name).QueryRow(func(row pgx.Row) error {
			_, err := scanAdmitted(row)
			return err
		})
	}
	batch.Queue(sqlPreparers, branchNames(calls)).Query(collectMap(roles))
	err = s.withControl(ctx, func(conn *pgx.Conn) error { return conn.SendBatch(ctx, batch).Close() })
	if err != nil {
		return nil, wrap("read the state of application branches", err)
	}
	for _, c := range calls {
		var listed bool
		if c.role, listed = roles[c.Name]; listed {
			prepared = append(prepared, c)
		} else {
			c.gone = true
		}
	}
	return prepared, nil
}

// judgeByMarkers sets the results of branches that are no longer prepared. It reads the markers in a snapshot taken
// after the branches were found to be gone (A5).
func (s *store) judgeByMarkers(ctx context.Context, gone []*applicationCall) {
	marked := map[string]bool{}
	err := s.withControl(ctx, func(conn *pgx.Conn) error {
		rows, _ := conn.Query(ctx, sqlMarked, branchNames(gone)) // collectMap returns the error
		return collectMap(marked)(rows)
	})

	for _, c := range gone {
		if err != nil {
			*c.result = resource.Settlement{Message: "read the marker: " + err.Error()}
		} else {
			*c.result = sqlbranch.Judge(c.Commit, marked[c.Name])
		}
	}
}

// finishApplications settles prepared branches on separate sessions, so that they share WAL syncs. A failure affects
// only its own branch.
func (s *store) finishApplications(ctx context.Context, calls []*applicationCall) {
	var all sync.WaitGroup
	for _, c := range calls {
		all.Go(func() {
			var err error
			if *c.result, err = s.finishApplication(ctx, c); err != nil {
				c.gone = isCode(err, undefinedGID)
				c.result.Message = err.Error()
			}
		})
	}
	all.Wait()
}

// acquireAsAnyRole gets a session that may assume an application's role, until release is called.
func (s *store) acquireAsAnyRole(ctx context.Context) (_ *pgx.Conn, release func(), _ error) {
	if conn, err := s.acquireSettler(ctx); err == nil {
		return conn.Conn(), conn.Release, nil
	}

	conn, err := s.acquire(ctx, s.control)
	if err != nil {
		return nil, nil, err
	}
	return conn.Conn(), func() {
		resetRole(ctx, conn.Conn())
		conn.Release()
	}, nil
}

func (s *store) finishApplication(ctx context.Context, c *applicationCall) (none resource.Settlement, _ error) {
	conn, release, err := s.acquireAsAnyRole(ctx)
	if err != nil {
		return none, err
	}
	defer release()

	// A restore brings committed branches back as prepared. So the session that rolls back makes sure that the cluster
	// has looked for those on its server (F5).
	if c.Presumed {
		if err := setRole(ctx, conn, agentRole); err != nil {
			return none, err
		}
		uncheckedBelow, err := scanAdmitted(conn.QueryRow(ctx, sqlPresumable, s.options.Name))
		if err != nil {
			return none, err
		}
		if c.Epoch < uncheckedBelow {
			return sqldb.Kept, nil
		}
	}

	switch err := s.finishAs(ctx, conn, c.role, c.verb(), "'"+c.Name+"'"); {
	case isCode(err, insufficientPrivilege):
		return none, fmt.Errorf("the agent's role is no member of the role that prepared the branch; see 'concordat doctor': %w", err)
	case err != nil:
		return none, err
	}
	return resource.Done, nil
}

// resetRole undoes setRole, or else closes the session.
func resetRole(ctx context.Context, conn *pgx.Conn) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanTimeout)
	defer cancel()
	if setRole(ctx, conn, agentRole) != nil {
		_ = conn.Close(ctx)
	}
}

// Markers returns a page of the markers that no service watches. It deletes those that name no branch, which an
// application can write with a malformed receipt.
func (s *store) Markers(ctx context.Context, after string, limit int) (markers []sqldb.Marker, err error) {
	err = s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		for err == nil {
			var malformed []string
			if markers, malformed, err = s.queryMarkers(ctx, conn, after, limit); err != nil || len(malformed) == 0 {
				break
			}
			if err = s.deleteMarkers(ctx, conn, malformed); err == nil && slices.Contains(malformed, "") {
				err = s.write(ctx, conn, sqlDeleteUnprintableMarkers, s.options.Name)
			}
		}
		return wrap("read the markers", err)
	})
	return markers, err
}

func (s *store) queryMarkers(ctx context.Context, conn *pgx.Conn, after string, limit int) (markers []sqldb.Marker, malformed []string, err error) {
	var name string
	var age time.Duration
	rows, _ := conn.Query(ctx, sqlMarkers, s.options.Name, after, limit) // ForEachRow returns the error
	_, err = pgx.ForEachRow(rows, []any{&name, &age}, func() error {
		if b, ok := receipt.ParseBranch(name); ok {
			markers = append(markers, sqldb.Marker{Branch: b, Age: age})
		} else {
			malformed = append(malformed, name)
		}
		return nil
	})
	return markers, malformed, err
}

// DeleteMarkers deletes markers. It does not wait for the disk: a marker that comes back is deleted again.
func (s *store) DeleteMarkers(ctx context.Context, branches []receipt.Branch) error {
	return s.withControl(ctx, func(conn *pgx.Conn) error {
		if err := s.checkWatermark(ctx, conn); err != nil {
			return err
		}
		return s.deleteMarkers(ctx, conn, names(branches))
	})
}

func (s *store) deleteMarkers(ctx context.Context, conn *pgx.Conn, branches []string) error {
	batch := &pgx.Batch{}
	batch.Queue(sqlNoWait)
	batch.Queue(sqlDeleteMarkers, branches)
	return wrap("delete markers", s.options.writeHook(func() error { return conn.SendBatch(ctx, batch).Close() }))
}

func names(branches []receipt.Branch) []string {
	list := make([]string, len(branches))
	for i, b := range branches {
		list[i] = b.Name
	}
	return list
}
