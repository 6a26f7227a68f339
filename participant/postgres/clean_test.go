package postgres

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// sessionState defines session_state(), which returns all session state that can outlive a transaction.
const sessionState = `
CREATE SEQUENCE numbers;
CREATE TABLE notes (note text);
CREATE FUNCTION run(statement text) RETURNS text LANGUAGE plpgsql AS $$ BEGIN EXECUTE statement; RETURN statement; END $$;
CREATE FUNCTION last_number() RETURNS text LANGUAGE plpgsql AS $$ BEGIN RETURN lastval(); EXCEPTION WHEN OTHERS THEN RETURN 'none'; END $$;
CREATE FUNCTION session_state() RETURNS text LANGUAGE sql AS $$ SELECT concat_ws(E'\n',
	'user ' || current_user || ' of ' || session_user, 'lastval ' || last_number(),
	(SELECT string_agg('setting ' || name || '=' || setting, E'\n' ORDER BY name) FROM pg_settings WHERE source = 'session' AND setting <> ''
		AND name NOT IN ('lock_timeout', 'statement_timeout', 'idle_in_transaction_session_timeout', 'application_name')),
	'tenant ' || nullif(current_setting('app.tenant', true), ''),
	(SELECT string_agg('temporary ' || relname, E'\n') FROM pg_class WHERE relnamespace = pg_my_temp_schema()),
	(SELECT string_agg('advisory lock ' || objid, E'\n') FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
	(SELECT string_agg('channel ' || c, E'\n') FROM pg_listening_channels() c),
	(SELECT string_agg('cursor ' || name, E'\n') FROM pg_cursors WHERE is_holdable),
	(SELECT string_agg('prepared ' || name, E'\n') FROM pg_prepared_statements WHERE name !~ '^stmt(cache)?_[0-9a-f]{48}$')) $$`

// leftovers maps statements that change session state to whether PREPARE TRANSACTION rejects them.
var leftovers = map[string]bool{
	"SET app.tenant = 'ann'": false, "SET search_path = pg_catalog, public": false, "SET TimeZone = 'Asia/Tokyo'": false, "SET work_mem = '1MB'": false,
	"SET bytea_output = escape": false, "SET default_transaction_read_only = on": false, "SET session_replication_role = replica": false,
	"SET ROLE pg_monitor": false, "SET SESSION AUTHORIZATION pg_monitor": false,
	"SELECT nextval('numbers')": false, "SELECT pg_advisory_lock(43)": false, "PREPARE mine AS SELECT 1": false, "DEALLOCATE ALL": false,
	"CREATE TEMPORARY TABLE mine ()": true, "LISTEN mine": true, "DECLARE mine CURSOR WITH HOLD FOR SELECT 1": true,
}

// No session state leaks to the next branch on the same connection, on any execution path.
func TestNextBranchHasACleanSession(t *testing.T) {
	for path, test := range map[string]struct {
		o      Options
		branch string // with the statement in place of %
	}{
		"in one round trip":        {Options{prepareAtOnce: true}, "INSERT INTO notes SELECT run('%')"},
		"with a result":            {Options{}, "SELECT run('%')"},
		"a function over pgx.Tx":   {Options{Work: execute}, "%"},
		"transaction ended inside": {Options{Work: execute}, "COMMIT; %; BEGIN"},
	} {
		t.Run(path, func(t *testing.T) {
			b, s := openStoreAsAdmin(t, test.o)
			before := b.sessionState(s, 0)
			n := uint64(0)
			for stmt, refused := range leftovers {
				n += 2
				if test.o.Work == nil {
					stmt = strings.ReplaceAll(stmt, "'", "''")
				}
				w := b.raw(s, strings.Replace(test.branch, "%", stmt, 1), n)
				v := b.vote(s, w)
				wantPrepared := !refused && path != "transaction ended inside"
				if prepared := v.Kind == pb.Vote_VOTE_PREPARED; prepared != wantPrepared {
					t.Errorf("%s: voted %v (%s)", stmt, v.Kind, v.Message)
				} else if prepared {
					b.mustSettle(s.Commit(within(t, testTimeout), w.Ref))
				}
				if after := b.sessionState(s, n+1); after != before {
					t.Errorf("%s: a new session has\n%s\nthe next branch has\n%s", stmt, before, after)
				}
			}
		})
	}
}

// openStoreAsAdmin opens a Store as superuser, with a single session for branches.
func openStoreAsAdmin(t *testing.T, o Options) (*fixture, *Store) {
	name, _ := newDatabase(t, server)
	do(t, connect(t, server.AdminDSN(name)), sessionState)
	o.Name, o.DSN, o.MaxBranches = "a", server.AdminDSN(name), 1
	s, err := Open(within(t, testTimeout), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	bind(t, s, "c1")
	return &fixture{t: t}, s
}

// raw returns a one-statement branch: a JSON payload, or plain SQL if the Store has a Work.
func (b *fixture) raw(s *Store, text string, n uint64) participant.Work {
	w := b.work(fmt.Sprintf("t%d", n), n+1, sql(text))
	if s.options.Work != nil {
		w.Payload, w.Digest = []byte(text), fsm.DigestOf([]byte(text))
	}
	return w
}

// execute is a Work that executes the payload, and returns its one value if there is one.
func execute(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
	results, err := tx.Conn().PgConn().Exec(ctx, string(w.Payload)).ReadAll()
	if err != nil || len(results) != 1 || len(results[0].Rows) != 1 {
		return nil, err
	}
	return results[0].Rows[0][0], nil
}

func (b *fixture) sessionState(s *Store, n uint64) string {
	b.t.Helper()
	w := b.raw(s, "SELECT session_state()", n)
	v := b.mustPrepare(s, w)
	b.mustSettle(s.Commit(within(b.t, testTimeout), w.Ref))
	return strings.ReplaceAll(string(v.Result), `\n`, "\n")
}

// Rotating login users (as Vault creates them) share a role through ALTER ROLE … SET role. A new user can commit
// the branches of the previous one and terminate its sessions.
func TestRotatingLoginUsers(t *testing.T) {
	name, _ := newDatabase(t, server)
	admin := connect(t, server.AdminDSN(name))
	login := func(n string) *Store {
		t.Helper()
		do(t, admin, fmt.Sprintf("CREATE ROLE %s%s LOGIN PASSWORD '%s' IN ROLE %s", name, n, server.Password(), name),
			fmt.Sprintf("ALTER ROLE %s%s SET role = %s", name, n, name))
		s, err := Open(within(t, testTimeout), Options{Name: "a", DSN: server.DSN(name+n, name), MaxBranches: 1})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(s.Close)
		bind(t, s, "c1")
		return s
	}
	do(t, admin, "GRANT pg_signal_backend TO "+name)
	b := &fixture{t: t}
	first := login("first")
	one, two := b.work("one", 1, sql("SELECT 1")), b.work("two", 2, sql("SELECT 1"))
	b.mustPrepare(first, one)
	b.mustPrepare(first, two) // on the same session, after it was cleaned
	second := login("second")
	b.mustSettle(second.Commit(within(t, testTimeout), one.Ref))
	b.mustSettle(second.Commit(within(t, testTimeout), two.Ref))

	late := b.work("late", 3, sql("SELECT pg_sleep(60)"))
	ended := make(chan participant.Vote, 1)
	go func() {
		v, _ := first.Prepare(within(t, testTimeout), late)
		ended <- v
	}()
	b.eventually(func() error {
		var n int
		if err := admin.QueryRow(within(t, testTimeout), "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND usename = $1", name+"first").Scan(&n); err != nil || n != 1 {
			return fmt.Errorf("%d sessions sleep, %w", n, err)
		}
		return nil
	})
	b.mustSettle(second.Rollback(within(t, testTimeout), late.Ref))
	if v := <-ended; v.Kind == pb.Vote_VOTE_PREPARED {
		t.Error("a branch was prepared after its rollback")
	}
}

// Successive branches on one session may reuse the name of a prepared statement.
func TestWorkPreparesByName(t *testing.T) {
	b, s := openStore(t, Options{MaxBranches: 1, Work: func(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
		if _, err := tx.Prepare(ctx, "mine", "SELECT '"+w.ID+"'"); err != nil {
			return nil, err
		}
		var id string
		err := tx.QueryRow(ctx, "mine").Scan(&id)
		return []byte(id), err
	}})
	for n, id := range []string{"one", "two", "three"} {
		if v := b.mustPrepare(s, b.work(id, uint64(n+1), sql("SELECT 1"))); string(v.Result) != id {
			t.Errorf("%s: %s", id, v.Result)
		}
	}
}
