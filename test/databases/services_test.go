package databases

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"sync"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/participant"
	kvstore "github.com/concordat-tx/concordat/participant/kv"
	mysqlstore "github.com/concordat-tx/concordat/participant/mysql"
	pgstore "github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/test/cluster"
)

// services is a cluster whose participants run in this process and use Do.
type services struct {
	*cluster.Cluster
	dbs       map[string]*directDB
	endpoints map[string][]*endpoint // the leader calls the first
}

// endpoint is one process of a service.
type endpoint struct {
	rm   participant.ResourceManager
	log  string // path of a file
	stop func()
}

// startServices starts one endpoint of the KV store and n of each database.
func startServices(t *testing.T, n int) *services {
	s := &services{cluster.Start(t, local.Config{}), map[string]*directDB{}, map[string][]*endpoint{}}
	s.serve(kv)
	for _, kind := range databases {
		s.dbs[kind] = newDirectDB(t, kind, 16)
		for range n {
			s.serve(kind)
		}
	}
	s.Reachable(3)
	t.Cleanup(func() { s.Settled(cluster.Patience) }) // other tests expect servers without prepared branches
	return s
}

func (s *services) serve(kind string) {
	t, e := s.T, &endpoint{log: s.T.TempDir() + "/log"}
	ctx, cancel := context.WithCancel(context.Background())
	log, err := os.Create(e.log)
	must(t, err)
	switch kind {
	case pg:
		e.rm, err = pgstore.Open(ctx, pgstore.Options{Name: kind, DSN: s.dbs[kind].dsn, Work: pgstore.Statements})
	case maria:
		e.rm, err = mysqlstore.Open(ctx, mysqlstore.Options{Name: kind, DSN: s.dbs[kind].dsn + "?parseTime=true", Work: mysqlstore.Statements})
	default:
		e.rm, err = kvstore.Open(t.TempDir()+"/kv", kvstore.Options{Kind: "kv", Handler: kvstore.Operations})
	}
	must(t, err)
	served := make(chan error, 1)
	go func() {
		config := participant.Config{Name: kind, ResourceManager: e.rm, Logger: hclog.New(&hclog.LoggerOptions{Output: log})}
		served <- participant.Serve(ctx, participant.Service{Config: config, Nodes: s.Client.Nodes(), Listen: "127.0.0.1:0"})
	}()
	e.stop = sync.OnceFunc(func() {
		cancel()
		must(t, errors.Join(<-served, log.Close()))
		switch rm := e.rm.(type) {
		case interface{ Close() }:
			rm.Close()
		case interface{ Close() error }:
			must(t, rm.Close())
		}
	})
	t.Cleanup(e.stop)
	s.endpoints[kind] = append(s.endpoints[kind], e)
	cluster.Eventually(t, cluster.Patience, kind+" is registered", func() bool {
		list, _ := s.Client.Endpoints(ctx, kind)
		return len(list) == len(s.endpoints[kind])
	})
}

// add changes an account in one operation.
func (e *endpoint) add(ctx context.Context, account int, delta int64) error {
	if store, ok := e.rm.(*kvstore.Store); ok {
		return store.Do(ctx, func(tx *kvstore.Tx) error {
			_, err := tx.Add(fmt.Sprint(account), delta, nil, nil)
			return err
		})
	}
	return e.do(ctx, func(c sqlConn) error { return c.exec(addSQL(account, delta)) })
}

func addSQL(account int, delta int64) string {
	return fmt.Sprintf("UPDATE acct SET balance = balance + %d WHERE id = %d", delta, account)
}

// sqlConn is what both databases give to the function of Do.
type sqlConn struct {
	exec      func(query string) error
	row       func(query string, args ...any) pgx.Row
	leaveOpen func(query string) error
}

func (e *endpoint) do(ctx context.Context, fn func(sqlConn) error) error {
	if store, ok := e.rm.(*pgstore.Store); ok {
		return store.Do(ctx, func(tx pgx.Tx) error {
			return fn(sqlConn{
				func(q string) error { _, err := tx.Exec(ctx, q); return err },
				func(q string, args ...any) pgx.Row { return tx.QueryRow(ctx, q, args...) },
				func(q string) error { _, err := tx.Query(ctx, q); return err },
			})
		})
	}
	return e.rm.(*mysqlstore.Manager).Do(ctx, func(conn *sql.Conn) error {
		return fn(sqlConn{
			func(q string) error { _, err := conn.ExecContext(ctx, q); return err },
			func(q string, args ...any) pgx.Row { return conn.QueryRowContext(ctx, q, args...) },
			func(q string) error { _, err := conn.QueryContext(ctx, q); return err },
		})
	})
}

// expect waits for the account's lock and checks its balance.
func (s *services) expect(t testing.TB, kind string, account int, want int64) {
	t.Helper()
	got, err := s.dbs[kind].number(within(t), fmt.Sprintf("SELECT balance FROM acct WHERE id = %d FOR UPDATE", account))
	if err != nil || got != want {
		t.Errorf("account %d in %s has %d, %v; want %d", account, kind, got, err, want)
	}
}
