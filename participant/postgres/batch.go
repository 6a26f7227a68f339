package postgres

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
)

const (
	maxCommits    = 16
	maxRollbacks  = 32
	maxTombstones = 256
	// batchTimeout bounds a batch, which does not use any caller's context.
	batchTimeout = 10 * time.Second
	// tombstoneWait is a batch's lock timeout. It is short because its entries are rarely locked.
	tombstoneWait = 10 * time.Millisecond
)

// settleCall is a Commit or Rollback that waits for its batch.
type settleCall struct {
	ref       resource.Ref
	confirmed chan bool
}

// batcher groups the calls that arrive while earlier batches run, so that they share round trips and syncs of the
// WAL. It never waits for a batch to fill: that gained nothing.
type batcher struct {
	// run settles branches, keyed by id, and returns the ones it confirmed.
	run      func(refs map[string]resource.Ref) (confirmed map[resource.Ref]bool)
	maxSize  int // calls per batch
	parallel int // concurrent batches; an additional batch starts only if it is half full

	mu      sync.Mutex // guards the fields below
	waiting []settleCall
	running int
}

// do adds ref to a batch and reports whether the batch confirmed it. If not, the branch's state is unknown.
func (b *batcher) do(ctx context.Context, ref resource.Ref) (confirmed bool) {
	call := settleCall{ref, make(chan bool, 1)}
	b.mu.Lock()
	b.waiting = append(b.waiting, call)
	if b.running == 0 || b.running < b.parallel && len(b.waiting) >= b.maxSize/2 {
		b.running++
		go b.work()
	}
	b.mu.Unlock()
	select {
	case confirmed = <-call.confirmed:
		return confirmed
	case <-ctx.Done():
		return false // the batch may still settle the branch
	}
}

// work runs batches until too few calls are waiting.
func (b *batcher) work() {
	for {
		b.mu.Lock()
		n := min(len(b.waiting), b.maxSize)
		if n == 0 || b.running > 1 && n < b.maxSize/2 {
			b.running--
			b.mu.Unlock()
			return
		}
		batch := b.waiting[:n:n]
		b.waiting = b.waiting[n:]
		b.mu.Unlock()
		refs := map[string]resource.Ref{}
		for _, call := range batch {
			refs[call.ref.ID] = call.ref
		}
		confirmed := b.run(refs)
		for _, call := range batch {
			call.confirmed <- confirmed[call.ref]
		}
	}
}

// commitBatch commits prepared branches and deletes their results. It skips ids whose overlay holds more than a result.
//
// It needs no lock on the ids: after the decision COMMIT, no leader sends a Rollback or prepares a newer attempt (P4).
func (s *store) commitBatch(refs map[string]resource.Ref) (confirmed map[resource.Ref]bool) {
	return s.runBatch(sqlbranch.Commit, func(ctx context.Context, conn *pgx.Conn) (map[resource.Ref]bool, error) {
		results, err := s.readResults(ctx, conn, &pgx.Batch{}, refs)
		if err != nil {
			return nil, err
		}
		committed, err := s.finishAll(ctx, conn, refs, sqlbranch.Commit)
		maps.DeleteFunc(results, func(id string, _ []byte) bool { return !committed[refs[id]] })
		if err != nil || len(results) == 0 {
			return committed, err
		}
		drop := &pgx.Batch{}
		drop.Queue(sqlNoWait)
		s.queueDropResults(drop, results)
		return committed, s.options.writeHook(func() error { return conn.SendBatch(ctx, drop).Close() })
	})
}

// rollbackBatch rolls back prepared branches and writes their tombstones. It skips ids that another endpoint has
// locked, or whose overlay holds more than a result.
func (s *store) rollbackBatch(refs map[string]resource.Ref) (confirmed map[resource.Ref]bool) {
	return s.runBatch(sqlbranch.Rollback, func(ctx context.Context, conn *pgx.Conn) (map[resource.Ref]bool, error) {
		var ids, busy []string
		var keys []int64
		for id := range refs {
			ids = append(ids, id)
			keys = append(keys, s.owner().LockKey(id))
		}
		lock := &pgx.Batch{}
		lock.Queue("SELECT id FROM unnest($1::text[], $2::bigint[]) AS u(id, key) WHERE NOT pg_try_advisory_lock(key)", ids, keys).Query(collect(&busy))
		results, err := s.readResults(ctx, conn, lock, refs) // in a statement after the lock
		if err != nil {
			return nil, err
		}
		for _, id := range busy {
			delete(refs, id)
			delete(results, id)
		}
		if _, err := s.finishAll(ctx, conn, refs, sqlbranch.Rollback); err != nil {
			return nil, err
		}
		return s.writeTombstones(ctx, conn, refs, results)
	})
}

// refuseBatch writes tombstones for branches that are unknown to this process.
func (s *store) refuseBatch(refs map[string]resource.Ref) (confirmed map[resource.Ref]bool) {
	return s.runBatch(sqlbranch.Rollback, func(ctx context.Context, conn *pgx.Conn) (map[resource.Ref]bool, error) {
		return s.writeTombstones(ctx, conn, refs, nil)
	})
}

// runBatch runs do on a control session. If do fails, nothing is confirmed and settle retries each branch.
func (s *store) runBatch(d sqlbranch.Decision, do func(context.Context, *pgx.Conn) (map[resource.Ref]bool, error)) (confirmed map[resource.Ref]bool) {
	ctx, cancel := context.WithTimeout(context.Background(), batchTimeout)
	defer cancel()
	err := s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		if confirmed, err = do(ctx, conn); err != nil {
			_ = conn.Close(ctx) // the locks end with the session
		}
		return err
	})
	if err != nil {
		s.options.Logger.Debug("batch failed, settling its branches individually", "participant", s.options.Name, "decision", d, "error", err)
		return nil
	}
	for ref := range confirmed {
		s.prepared.Remove(ref)
	}
	return confirmed
}

// readResults appends a query for the overlays of refs to batch and sends it. It removes from refs the ids whose
// overlay holds more than a result, and returns the overlays of the others.
func (s *store) readResults(ctx context.Context, conn *pgx.Conn, batch *pgx.Batch, refs map[string]resource.Ref) (results map[string][]byte, err error) {
	results = s.queueBodies(batch, sqlOverlays, slices.Collect(maps.Keys(refs)))
	if err := conn.SendBatch(ctx, batch).Close(); err != nil {
		return nil, fmt.Errorf("read the overlays of a batch: %w", err)
	}
	for id, body := range results {
		if !bytes.Equal(body, sqlbranch.NewOverlay(refs[id], nil).Encode()) { // the result is not in the body
			delete(refs, id)
			delete(results, id)
		}
	}
	return results, nil
}

// finishAll commits or rolls back each branch on a separate session, so that they share WAL syncs. It returns the
// branches for which the server reported success. Those that get no session take turns on control.
func (s *store) finishAll(ctx context.Context, control *pgx.Conn, refs map[string]resource.Ref, d sqlbranch.Decision) (finished map[resource.Ref]bool, err error) {
	finished = map[resource.Ref]bool{}
	var mu, usingControl sync.Mutex
	var all sync.WaitGroup
	finish := func(ref resource.Ref) {
		conn := control
		if settler, err := s.acquireSettler(ctx); err == nil {
			defer settler.Release()
			conn = settler.Conn()
		} else {
			usingControl.Lock()
			defer usingControl.Unlock()
		}

		if s.finishAs(ctx, conn, agentRole, d, quoteGID(s.owner(), ref)) == nil {
			mu.Lock()
			defer mu.Unlock()
			finished[ref] = true
		}
	}
	err = s.options.writeHook(func() error {
		for _, ref := range refs {
			all.Go(func() { finish(ref) })
		}
		all.Wait()
		return nil
	})
	return finished, err
}

// finishAs runs COMMIT PREPARED or ROLLBACK PREPARED. gid is an SQL literal, and role as for setRole.
func (s *store) finishAs(ctx context.Context, conn *pgx.Conn, role roleID, d sqlbranch.Decision, gid string) error {
	err := setRole(ctx, conn, role)
	if err == nil {
		err = conn.PgConn().Exec(ctx, string(d)+" PREPARED "+gid).Close()
	}
	s.resetSettlersIfLost(err)
	return err
}

// resetSettlersIfLost closes all settlers if err shows that one has lost its connection. The others probably have too.
func (s *store) resetSettlersIfLost(err error) {
	if err != nil && isConnLost(err) {
		s.settlers.Reset()
	}
}

// roleID is the OID of a role. Unlike the role's name, it does not depend on an encoding.
type roleID = uint32

const (
	// agentRole stands for the role with which the agent's sessions begin.
	agentRole roleID = 0
	// unknownRole stands for a role that the server has chosen.
	unknownRole roleID = math.MaxUint32
)

// roleKey is the key under which a connection's custom data has the roleID of its session.
const roleKey = "role"

// setRole makes a session act as role. Only the role that has prepared a transaction may settle it. The session keeps
// the role, because the next branch usually needs the same one.
func setRole(ctx context.Context, conn *pgx.Conn, role roleID) error {
	data := conn.PgConn().CustomData()
	if current, _ := data[roleKey].(roleID); current == role {
		return nil
	}
	statement := "RESET ROLE"
	if role != agentRole {
		statement += fmt.Sprintf("; SELECT pg_catalog.set_config('role', pg_catalog.pg_get_userbyid(%d), false) IS NULL", role)
	}
	err := conn.PgConn().Exec(ctx, statement).Close()
	if err == nil {
		data[roleKey] = role
	}
	return err
}

// writeTombstones inserts tombstones, deletes the results, and confirms the ids whose insert succeeded. A
// successful insert locks the entry and proves that no branch of the id is prepared. The batch fails if any
// overlay remains; a separate statement checks that, so that it sees all writes from before the lock.
func (s *store) writeTombstones(
	ctx context.Context, conn *pgx.Conn, refs map[string]resource.Ref, results map[string][]byte,
) (confirmed map[resource.Ref]bool, err error) {
	ids := slices.Sorted(maps.Keys(refs)) // a fixed lock order prevents deadlocks between endpoints
	var bodies [][]byte
	for _, id := range ids {
		bodies = append(bodies, sqlbranch.EncodeEntry(resource.JournalEntry{}.OnRollback(refs[id]).Entry))
	}
	var inserted []string
	batch := &pgx.Batch{}
	batch.Queue(sqlLockTimeout, milliseconds(tombstoneWait))
	s.queueDropResults(batch, results)
	batch.Queue(sqlInsertEntries, s.options.Name, ids, bodies).Query(collect(&inserted))
	batch.Queue(sqlNoOverlays, s.options.Name, ids)
	batch.Queue(sqlUnlock)
	err = s.options.writeHook(func() error { return conn.SendBatch(ctx, batch).Close() })
	if err != nil {
		return nil, fmt.Errorf("write tombstones: %w", err)
	}
	confirmed = map[resource.Ref]bool{}
	for _, id := range inserted {
		confirmed[refs[id]] = true
	}
	return confirmed, nil
}

func (s *store) queueDropResults(batch *pgx.Batch, results map[string][]byte) {
	ids := slices.Sorted(maps.Keys(results))
	var bodies [][]byte
	for _, id := range ids {
		bodies = append(bodies, results[id])
	}
	batch.Queue(sqlDropResults, s.options.Name, ids, bodies)
}

// queueBodies queues a query for the row bodies of ids. The map is filled when the batch is closed.
func (s *store) queueBodies(batch *pgx.Batch, sql string, ids []string) map[string][]byte {
	bodies := map[string][]byte{}
	batch.Queue(sql, s.options.Name, ids).Query(collectMap(bodies))
	return bodies
}

// collectMap reads a column of keys and a column of values.
func collectMap[V any](into map[string]V) func(pgx.Rows) error {
	return func(rows pgx.Rows) error {
		var key string
		var value V
		_, err := pgx.ForEachRow(rows, []any{&key, &value}, func() error {
			into[key] = value
			return nil
		})
		return err
	}
}

// collect reads a column of text.
func collect(into *[]string) func(pgx.Rows) error {
	return func(rows pgx.Rows) (err error) {
		*into, err = pgx.CollectRows(rows, pgx.RowTo[string])
		return err
	}
}
