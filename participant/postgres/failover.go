package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// history is what this process has seen of its database. Unlike the journal, a restore does not take it back.
type history struct {
	instance string // the last one that the data was bound to
	epoch    int    // of the participant on instance; it rises when an operator accepts another one
	position uint64 // the WAL position just before the last PREPARE TRANSACTION on instance
	alone    bool   // that PREPARE TRANSACTION had no synchronous standby to wait for
	reported bool   // an older copy of instance was found, and has been marked as doubted
}

// witness holds a history for concurrent use.
type witness struct {
	mu   sync.Mutex // guards seen
	seen history
}

func (w *witness) load() history {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.seen
}

// bound records that the data is bound to instance.
func (w *witness) bound(instance string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.seen.instance != instance {
		w.seen = history{instance: instance}
	}
}

// inEpoch records the epoch that the participant has on instance.
func (w *witness) inEpoch(instance string, epoch int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.seen.instance == instance {
		w.seen.epoch = epoch
	}
}

// reached records a WAL position that the data must include from now on.
func (w *witness) reached(position uint64, alone bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if position > w.seen.position {
		w.seen.position, w.seen.alone = position, alone
	}
}

// reportedCopy records that an older copy of instance has been marked as doubted.
func (w *witness) reportedCopy(instance string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.seen.instance == instance {
		w.seen.reported = true
	}
}

// precedes reports whether instance a is an earlier timeline of the same system as instance b. See sqlInstance.
func precedes(a, b string) bool {
	systemA, timelineA, _ := strings.Cut(a, "/")
	systemB, timelineB, _ := strings.Cut(b, "/")
	return systemA == systemB && timelineA < timelineB
}

// rejectOutdated fails if conn has reached a former primary or a restored copy, so that pgx tries the next host of the
// DSN. The journal cannot show this: on such a server, the data is bound to that same server.
func (s *store) rejectOutdated(ctx context.Context, conn *pgconn.PgConn) error {
	seen := s.witness.load() // before the query, so that the server's position is the later one
	results, err := conn.Exec(ctx, "SELECT "+sqlInstance+", pg_current_wal_lsn() - '0/0'").ReadAll()
	if err != nil {
		return err
	}
	found := string(results[0].Rows[0][0])
	position, err := strconv.ParseUint(string(results[0].Rows[0][1]), 10, 64)
	switch {
	case err != nil:
		return err
	case precedes(found, seen.instance):
		return fmt.Errorf("the server is a former primary or an older copy: it is instance %s, and the data has moved on to %s. %s", found, seen.instance, outdatedAdvice)
	case found == seen.instance && position < seen.position:
		s.witness.reached(math.MaxUint64, false) // other programs' writes would soon hide the gap
		if seen.reported {
			return errOlderCopy
		}
		conn.CustomData()[olderCopyKey] = found // readInstance rejects the connection, after it has used it for reportOlderCopy
	}
	return nil
}

const outdatedAdvice = "Stop that server. If it has the only data that is left, restart this participant with --new-incarnation; " +
	"for an agent inside a node, run 'concordat participants new-incarnation' and restart that node"

var errOlderCopy = errors.New("the server is an older copy: its WAL ends before a branch that this participant has prepared. " + outdatedAdvice)

// olderCopyKey is set in the custom data of a connection to an older copy. Its value is the instance.
const olderCopyKey = "concordat.olderCopy"

// reportOlderCopy marks the copy that conn has reached as doubted, and always returns an error. Only this process knows
// the missing branch. Without the mark, the leader would switch to another agent and continue on the copy.
func (s *store) reportOlderCopy(ctx context.Context, conn *pgx.Conn, instance string) error {
	err := pgschema.Verify(ctx, conn)
	if err == nil {
		_, err = s.rebind(ctx, conn, instance, doubted+instance)
	}
	if err == nil {
		s.witness.reportedCopy(instance) // a second mark could undo an operator's acceptance
	}

	// After a permanent error, a node would open a new Store, which has no history.
	return participant.Transient(errors.Join(errOlderCopy, err))
}

// sqlRecovery describes the recovery that ended with the server's promotion. The server forgets it at a restart.
const sqlRecovery = `SELECT pg_last_wal_receive_lsn() IS NOT NULL, coalesce(pg_last_wal_replay_lsn() - '0/0', 0)::bigint,
	EXISTS (SELECT FROM unnest(ARRAY['', '_lsn', '_name', '_time', '_xid']) kind WHERE current_setting('recovery_target' || kind) <> '')`

// doubted is put before the bound instance once its successor or a copy has been refused. Other endpoints, and this one after
// a restart, have not seen the same history and could accept it.
const doubted = "doubted/"

const lacksBranch = "it lacks a branch that this participant has prepared"

// acceptPromotion binds the data to the instance found, unless there is a sign that it was not a synchronous standby of
// the instance known. It returns the bound instance and, for the case that this is not found, the reason.
func (s *store) acceptPromotion(ctx context.Context, conn *pgx.Conn, seen history, known, found string) (bound, doubt string, err error) {
	var streamed, target bool
	var replayed uint64
	if err := conn.QueryRow(ctx, sqlRecovery).Scan(&streamed, &replayed, &target); err != nil {
		return "", "", err
	}
	switch {
	case !precedes(known, found):
		return known, "it is not a later timeline of the last primary", nil
	case precedes(known, seen.instance):
		doubt = "it has missed an earlier failover"
	case target:
		doubt = "it has a recovery target, as for a point-in-time recovery"
	case !streamed:
		doubt = "it was restored from an archive, or restarted after its promotion"
	case seen.alone:
		doubt = "synchronous_standby_names was empty on the last primary"
	case replayed <= seen.position:
		doubt = lacksBranch
	}
	wanted := found
	if doubt != "" {
		wanted = doubted + known
	}
	bound, err = s.rebind(ctx, conn, known, wanted)
	return bound, cmp.Or(doubt, "another endpoint has refused it"), err
}

// reviewPromotion takes back another agent's acceptance of the instance found, if that lacks a branch. Only the agent
// that the leader has called knows the last branch, and an idle one may reach the new server first. It returns the bound instance.
func (s *store) reviewPromotion(ctx context.Context, conn *pgx.Conn, seen history, found string) (bound string, err error) {
	var streamed bool
	var replayed uint64
	if err := conn.QueryRow(ctx, sqlRecovery).Scan(&streamed, &replayed, nil); err != nil {
		return "", err
	}
	if restartedSince := !streamed; restartedSince || replayed > seen.position {
		return found, nil
	}
	return s.rebind(ctx, conn, found, doubted+seen.instance)
}

// followDoubt notices that another agent has taken back the acceptance of the current instance.
func (s *store) followDoubt(ctx context.Context, conn *pgx.Conn) error {
	if now, bound := s.Instance(); now != bound {
		return nil
	}

	var known string
	err := conn.QueryRow(ctx, `SELECT instance FROM concordat.participant WHERE name = $1`, s.options.Name).Scan(&known)
	if err != nil || !strings.HasPrefix(known, doubted) {
		return wrap("read the bound instance", err)
	}
	return s.readInstance(ctx, conn)
}

// rebind replaces the bound instance by wanted, if it still is known. It returns the one that is bound afterwards.
func (s *store) rebind(ctx context.Context, conn *pgx.Conn, known, wanted string) (bound string, err error) {
	// conn may be a branch's session, with the application's settings. The new primary may have no standby yet.
	err = pgx.BeginTxFunc(ctx, conn, pgx.TxOptions{IsoLevel: pgx.ReadCommitted, AccessMode: pgx.ReadWrite}, func(tx pgx.Tx) error {
		return tx.QueryRow(ctx, `UPDATE concordat.participant SET instance = CASE instance WHEN $2 THEN $3 ELSE instance END
WHERE name = $1 RETURNING instance, set_config('synchronous_commit', 'local', true)`, s.options.Name, known, wanted).Scan(&bound, nil)
	})
	return bound, err
}

// unreplicated is the level of synchronous_commit that the Store raises to on, in addition to off.
func (s *store) unreplicated() string {
	if s.options.SynchronousReplication {
		return "local"
	}
	return "off"
}

// onNotice counts canceled waits for a standby. PostgreSQL reports them with a warning, and the statement succeeds.
func (s *store) onNotice(_ *pgconn.PgConn, n *pgconn.Notice) {
	if n.Routine == "SyncRepWaitForLSN" {
		s.canceledWaits.Add(1)
	}
}

var errUnreplicated = participant.Transient(errors.New("the wait for the synchronous standby was canceled"))

// replicated calls write, and fails if a wait for a standby was canceled meanwhile. If that was another session's
// wait, the cost is a retry.
func (s *store) replicated(write func() error) error {
	before := s.canceledWaits.Load()
	if err := write(); err != nil || s.canceledWaits.Load() == before {
		return err
	}
	return errUnreplicated
}

// awaitStandby waits until the synchronous standby has everything that conn has read. A primary shows a prepared
// transaction before that, and after a canceled wait or a restart also a commit.
func (s *store) awaitStandby(ctx context.Context, conn *pgx.Conn) error {
	return s.replicated(func() error {
		// A row lock is the smallest write whose commit waits.
		_, err := conn.Exec(ctx, `SELECT FROM concordat.participant WHERE name = $1 FOR KEY SHARE`, s.options.Name)
		return wrap("wait for the synchronous standby", err)
	})
}
