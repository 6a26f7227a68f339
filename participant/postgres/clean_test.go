package postgres

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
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
	name, _ := newDatabase(t, server)
	do(t, connect(t, server.AdminDSN(name)), sessionState)
	for path, test := range map[string]struct {
		o      Options
		branch string // with the statement in place of %
	}{
		"cached":                   {Options{prepareAtOnce: true}, "INSERT INTO notes SELECT run('%')"},
		"with a result":            {Options{}, "SELECT run('%')"},
		"a function over pgx.Tx":   {Options{Work: execute}, "%"},
		"transaction ended inside": {Options{Work: execute}, "COMMIT; %; BEGIN"},
	} {
		t.Run(path, func(t *testing.T) {
			test.o.DSN = server.AdminDSN(name)
			test.o.MaxBranches = 1 // a superuser with a single session
			s := mustOpen(t, test.o)
			branchtest.Bind(t, s)
			branch := func(template, text string) participant.Work {
				if test.o.Work != nil {
					return branchtest.NextRaw(strings.Replace(template, "%", text, 1))
				}
				return next(sql(strings.Replace(template, "%", strings.ReplaceAll(text, "'", "''"), 1)))
			}
			state := func() string { return mustRun(t, s, branch("%", "SELECT session_state()")) }
			before := state()
			for stmt, refused := range leftovers {
				if w := branch(test.branch, stmt); !refused && path != "transaction ended inside" {
					mustRun(t, s, w)
				} else if v := branchtest.Vote(t, s, w); v.Kind != pb.Vote_VOTE_ABORTED {
					t.Errorf("%s: voted %v", stmt, v.Kind)
				}
				if after := state(); after != before {
					t.Errorf("%s: a new session has\n%s\nthe next branch has\n%s", stmt, before, after)
				}
			}
		})
	}
}

// Rotating login users (as Vault creates them) share a role through ALTER ROLE … SET role. A new user can commit
// the branches of the previous one and terminate its sessions.
func TestRotatingLoginUsers(t *testing.T) {
	name, _ := newDatabase(t, server)
	admin := connect(t, server.AdminDSN(name))
	login := func(n string) *store {
		t.Helper()
		do(t, admin, fmt.Sprintf("CREATE ROLE %s%s LOGIN PASSWORD '%s' IN ROLE %s", name, n, server.Password(), name),
			fmt.Sprintf("ALTER ROLE %s%s SET role = %s", name, n, name))
		s := mustOpen(t, Options{Name: "a", DSN: server.DSN(name+n, name), MaxBranches: 1})
		branchtest.Bind(t, s)
		return s
	}
	do(t, admin, "GRANT pg_signal_backend TO "+name)
	first := login("first")
	one, two := work("one", 1, sql("SELECT 1")), work("two", 2, sql("SELECT 1"))
	mustPrepare(t, first, one)
	mustPrepare(t, first, two) // on the same session, after it was cleaned
	second := login("second")
	mustSettle(t, second.Commit, one, done)
	mustSettle(t, second.Commit, two, done)

	late := work("late", 3, sql("SELECT pg_sleep(60)"))
	ended := startPrepare(within(t), first, late)
	waitFor(t, admin, 1, "wait_event = 'PgSleep'")
	mustSettle(t, second.Rollback, late, done)
	if v := <-ended; v.Kind == pb.Vote_VOTE_PREPARED {
		t.Error("a branch was prepared after its rollback")
	}
}

// Successive branches on one session may reuse the name of a prepared statement.
func TestWorkPreparesByName(t *testing.T) {
	_, s := openStore(t, Options{MaxBranches: 1, Work: func(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
		if _, err := tx.Prepare(ctx, "mine", "SELECT '"+w.ID+"'"); err != nil {
			return nil, err
		}
		var id string
		err := tx.QueryRow(ctx, "mine").Scan(&id)
		return []byte(id), err
	}})
	for n, id := range []string{"one", "two", "three"} {
		if v := mustPrepare(t, s, work(id, uint64(n+1), sql("SELECT 1"))); v != id {
			t.Errorf("%s: %s", id, v)
		}
	}
}
