package mysql

import (
	"context"
	"database/sql"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/certs"
	"github.com/concordat-tx/concordat/test/dbserver"
	"github.com/concordat-tx/concordat/test/ramdisk"
)

// mariaDB is shared, with one database per test. Tests that kill or reconfigure it are not parallel.
var mariaDB *dbserver.MariaDB

func TestMain(m *testing.M) { os.Exit(run(m)) }

func run(m *testing.M) int {
	flag.Parse()
	_ = flag.Set("test.parallel", "9") // the tests mostly wait
	ramdisk.Use()
	defer certs.Setup()()
	var err error
	if mariaDB, err = dbserver.StartMariaDB(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer mariaDB.Close()
	return m.Run()
}

// NewDSN creates an empty database for the examples.
func NewDSN() (string, error) { return mariaDB.Create(context.Background()) }

// FreeAddress returns an address on which an example may listen.
func FreeAddress() (string, error) {
	port, err := dbserver.FreePort()
	return fmt.Sprintf("127.0.0.1:%d", port), err
}

// newDatabase creates a database with an empty counts table.
func newDatabase(t testing.TB) (dsn string, db *sql.DB) {
	t.Helper()
	dsn, err := mariaDB.Create(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	db, err = sql.Open("mysql", dsn)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	mustExec(t, db, "CREATE TABLE counts (k VARBINARY(200) PRIMARY KEY, n BIGINT NOT NULL) ENGINE=InnoDB")
	return dsn, db
}

// privateServer starts a server for one test and creates a database in it.
func privateServer(t *testing.T) (server *dbserver.MariaDB, dsn string) {
	t.Helper()
	server, err := dbserver.StartMariaDB(t.Context())
	if err == nil {
		t.Cleanup(func() { _ = server.Close() })
		dsn, err = server.Create(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	return server, dsn
}

func mustExec(t testing.TB, db *sql.DB, queries ...string) {
	t.Helper()
	for _, query := range queries {
		if _, err := db.ExecContext(context.Background(), query); err != nil {
			t.Fatalf("%s: %v", query, err)
		}
	}
}

// count increments the key in the payload and returns the new value. With the prefix "refuse:" it then aborts.
func count(ctx context.Context, conn *sql.Conn, w participant.Work) ([]byte, error) {
	key, refused := strings.CutPrefix(string(w.Payload), "refuse:")
	if _, err := conn.ExecContext(ctx, "INSERT INTO counts VALUES (?, 1) ON DUPLICATE KEY UPDATE n = n + 1", key); err != nil {
		return nil, err
	}
	if refused {
		return nil, participant.Abort(pb.Reason_CONDITION, "%s is refused", key)
	}
	var n int64
	if err := conn.QueryRowContext(ctx, "SELECT n FROM counts WHERE k = ?", key).Scan(&n); err != nil {
		return nil, err
	}
	return fmt.Appendf(nil, `{"n":%d}`, n), nil
}

func counted(ctx context.Context, db *sql.DB, key string) (n int64, err error) {
	err = db.QueryRowContext(ctx, "SELECT COALESCE(SUM(n), 0) FROM counts WHERE k = ?", key).Scan(&n)
	return n, err
}

func mustCount(t testing.TB, db *sql.DB, key string, want int64) {
	t.Helper()
	if n, err := counted(t.Context(), db, key); err != nil || n != want {
		t.Errorf("%s counts %d, %v; want %d", key, n, err, want)
	}
}

const testCluster = "c1u5t3r"

// open opens a Manager and binds it to testCluster.
func open(t testing.TB, options Options) *Manager {
	t.Helper()
	m, err := Open(t.Context(), options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = m.Close() })
	if err := m.Bind(t.Context(), participant.Binding{ClusterID: testCluster, Generation: 1, Term: 1}); err != nil {
		t.Fatal(err)
	}
	return m
}

// work returns a branch with attempt 1.1.n.
func work(id string, n uint64, payload string) participant.Work {
	a := rpc.Attempt{Generation: 1, Term: 1, Sequence: n}
	return participant.Work{Ref: participant.Ref{ID: id, Attempt: a, Digest: fsm.DigestOf([]byte(payload))}, Priority: a, Payload: []byte(payload)}
}

// sqlWork returns a branch with the given JSON statements as its payload.
func sqlWork(id string, n uint64, statements ...string) participant.Work {
	return work(id, n, `{"statements":[`+strings.Join(statements, ",")+`]}`)
}

func plain(query string, args ...any) string {
	s := map[string]any{"sql": query}
	if len(args) > 0 {
		s["args"] = args
	}
	b, err := json.Marshal(s)
	if err != nil {
		panic(err)
	}
	return string(b)
}

func mustPrepare(t testing.TB, m *Manager, w participant.Work) participant.Vote {
	t.Helper()
	v, err := m.Prepare(context.Background(), w)
	if err != nil || v.Kind != pb.Vote_VOTE_PREPARED {
		t.Fatalf("Prepare of %s: %v %v %s, %v", w.ID, v.Kind, v.Code, v.Message, err)
	}
	return v
}

func mustAbort(t *testing.T, m *Manager, w participant.Work, code pb.Reason_Code, wantText string) {
	t.Helper()
	v, err := m.Prepare(context.Background(), w)
	if err != nil || v.Kind != pb.Vote_VOTE_ABORTED || v.Code != code || !strings.Contains(v.Message, wantText) {
		t.Errorf("voted %v %v %q, %v; want ABORTED %v and %q", v.Kind, v.Code, v.Message, err, code, wantText)
	}
}

const done = pb.Settled_SETTLED_DONE

// mustSettle calls Commit or Rollback, retrying transient errors as the runtime does.
func mustSettle(t testing.TB, settle func(context.Context, participant.Ref) (participant.Settlement, error), w participant.Work, want pb.Settled) {
	t.Helper()
	var st participant.Settlement
	err := retryTransient(t, func() (err error) {
		st, err = settle(context.Background(), w.Ref)
		return err
	})
	if err != nil || st.Settled != want {
		t.Errorf("%s: %v %s, %v; want %v", w.ID, st.Settled, st.Message, err, want)
	}
}

func retryTransient(t testing.TB, call func() error) error {
	t.Helper()
	for try := 1; ; try++ {
		err := call()
		if !participant.IsTransient(err) || try == 10 {
			return err
		}
		if err := participant.Sleep(t.Context(), 20*time.Millisecond); err != nil {
			return err
		}
	}
}

func mustHold(t testing.TB, m *Manager, want int) {
	t.Helper()
	if held, err := m.Held(t.Context()); err != nil || len(held) != want {
		t.Errorf("held: %v, %v; want %d", held, err, want)
	}
}
