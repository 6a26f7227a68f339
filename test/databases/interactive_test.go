package databases

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
)

var opposite = flag.Duration("opposite", 0, "run TestInteractive/opposite_order this long, and require 10 commits a second")

func TestInteractive(t *testing.T) {
	s := startServices(t, 2)
	t.Run("opposite order", func(t *testing.T) { s.oppositeOrder(t, 1) })
	t.Run("opposite order at two endpoints", func(t *testing.T) { s.oppositeOrder(t, 2) })
	t.Run("killed client", s.killedClient)
	for _, kind := range databases {
		t.Run(kind+" joins", func(t *testing.T) { s.joins(t, kind) })
		t.Run(kind+" misuse", func(t *testing.T) { s.misuse(t, kind) })
		t.Run(kind+" blocks", func(t *testing.T) { s.blocks(t, kind) })
		t.Run(kind+" owner stops", func(t *testing.T) { s.ownerStops(t, kind) })
	}
}

// Many clients lock a row in each database, half of them in the opposite order (H8).
func (s *services) oppositeOrder(t *testing.T, endpoints int) {
	const deadline = 30 * time.Second
	clients := either(64, 6) // in MySQL each deadlock lasts until the lock timeout of 1 s
	account, delta := 10+endpoints, map[string]int64{pg: 1, maria: -1}
	var commits, runs atomic.Int64
	slowest := make([]time.Duration, clients)
	var wg sync.WaitGroup
	start := time.Now()
	for c := range clients {
		transfer := func(ctx context.Context) (err error) {
			runs.Add(1)
			for i := 0; i < 2 && err == nil; i++ {
				kind := databases[(c+i)%2]
				err = s.endpoints[kind][c/2%endpoints].add(ctx, account, delta[kind])
			}
			return err
		}
		wg.Go(func() {
			for again := true; again; again = time.Since(start) < *opposite {
				began, limit := time.Now(), deadline
				if *opposite == 0 { // the machine may be busy
					limit = 2 * cluster.Patience
				}
				if err := s.Client.Transaction(cluster.Within(t, limit), transfer); err != nil {
					t.Error(err)
					return
				}
				commits.Add(1)
				slowest[c] = max(slowest[c], time.Since(began))
			}
		})
	}
	wg.Wait()
	rate := float64(commits.Load()) / time.Since(start).Seconds()
	t.Logf("%d commits in %d runs, %.0f a second; the slowest took %v", commits.Load(), runs.Load(), rate, slices.Max(slowest))
	if *opposite > 0 && rate < 10 {
		t.Error("want at least 10 commits a second")
	}
	for _, kind := range databases {
		s.expect(t, kind, account, delta[kind]*commits.Load())
	}
}

// callerVariable makes the test binary run caller with its value, the URL of a service and the nodes.
const callerVariable = "TEST_CALLER"

// caller calls a service in a transaction, and then waits to be killed.
func caller(args []string) error {
	c, err := client.New(args[1:])
	if err != nil {
		return err
	}
	service := &http.Client{Transport: &interactive.Transport{}}
	return c.Transaction(context.Background(), func(ctx context.Context) error {
		req, _ := http.NewRequestWithContext(ctx, "POST", args[0], nil)
		resp, err := service.Do(req)
		if err != nil {
			return err
		}
		_ = resp.Body.Close()
		fmt.Println(resp.StatusCode)
		<-ctx.Done()
		return ctx.Err()
	}, client.WithIdleTimeout(2*time.Second))
}

// A client that is killed with SIGKILL leaves no lock and no change after the idle timeout (H6).
func (s *services) killedClient(t *testing.T) {
	const account = 1
	service := httptest.NewServer(interactive.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for _, list := range s.endpoints {
			if err := list[0].add(r.Context(), account, 1); err != nil {
				http.Error(w, err.Error(), http.StatusConflict)
			}
		}
	})))
	defer service.Close()
	cmd := exec.CommandContext(t.Context(), os.Args[0])
	cmd.Env, cmd.Stderr = append(os.Environ(), callerVariable+"="+service.URL+" "+strings.Join(s.Client.Nodes(), " ")), os.Stderr
	out, err := cmd.StdoutPipe()
	must(t, errors.Join(err, cmd.Start()))
	var status int
	if _, err := fmt.Fscan(out, &status); status != http.StatusOK {
		t.Errorf("the call returned %d, %v", status, err)
	}
	must(t, cmd.Process.Kill())
	killed := time.Now()
	_ = cmd.Wait()
	for _, kind := range databases {
		s.expect(t, kind, account, 0)
	}
	if items, err := s.Client.ReadKV(within(t), kv, fmt.Sprint(account)); err != nil || items[0].GetExists() {
		t.Errorf("the store has %v, %v", items, err)
	}
	t.Logf("with an idle timeout of 2s, all locks were free %v after the kill", time.Since(killed).Round(time.Millisecond))
	// The default timeout or the database's own would also free the locks.
	for kind, list := range s.endpoints {
		cluster.Eventually(t, cluster.Patience, kind+" logs that the caller's idle timeout ended the branch", func() bool {
			log, _ := os.ReadFile(list[0].log)
			return strings.Contains(string(log), "idle_timeout=2s")
		})
	}
}

func (s *services) begin(t *testing.T) (*client.Tx, context.Context) {
	ctx := within(t)
	tx, err := s.Client.Begin(ctx, client.WithIdleTimeout(time.Minute), client.WithWaitCompleted())
	must(t, err)
	t.Cleanup(func() { _ = tx.Rollback(ctx) })
	return tx, tx.Context(ctx)
}

// Operations at any endpoint share one session, and the leader's requests reach its owner (H4).
func (s *services) joins(t *testing.T, kind string) {
	const account = 2
	other, owner := s.endpoints[kind][0], s.endpoints[kind][1]
	tx, ctx := s.begin(t)
	must(t, owner.add(ctx, account, 1))
	// A caller without a library does not name the owner.
	scope := interactive.FromContext(ctx)
	plain := interactive.NewScope(scope.Transaction)
	must(t, errors.Join(scope.Start(), other.add(interactive.NewContext(ctx, plain), account, 10)))
	scope.Finish(plain.End())
	err := other.do(ctx, func(c sqlConn) error {
		return errors.Join(c.exec(addSQL(account, 1000)), c.exec("INSERT INTO acct VALUES (0, 0)"))
	})
	if !strings.Contains(strings.ToLower(fmt.Sprint(err)), "duplicate") {
		t.Errorf("a duplicate key returned %v", err)
	}
	query := map[string]string{pg: "SELECT balance, $1::bytea, $2::bytea, $3::text", maria: "SELECT balance, ?, ?, ?"}[kind] + ", NOW() FROM acct WHERE id = 2"
	for _, e := range []*endpoint{owner, other, other, owner} {
		var balance int
		var empty, null []byte
		var now time.Time
		sent, large := strings.Repeat("x", 1<<20), ""
		must(t, e.do(ctx, func(c sqlConn) error {
			return c.row(query, []byte{}, []byte(nil), sent).Scan(&balance, &empty, &null, &large, &now)
		}))
		if balance != 11 || empty == nil || null != nil || large != sent || now.IsZero() {
			t.Errorf("read %d, %#v, %#v, %d bytes, %v", balance, empty, null, len(large), now)
		}
	}
	var wg sync.WaitGroup
	for i := range 8 {
		wg.Go(func() {
			if err := s.endpoints[kind][i%2].add(ctx, account, 100); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	must(t, tx.Commit(ctx))
	s.expect(t, kind, account, 811)
}

// An operation that misuses its session leaves no change, no lock and no session state.
func (s *services) misuse(t *testing.T, kind string) {
	const account = 3
	set := map[string]string{pg: "SELECT set_config('app.user', 'ann', false)", maria: "SELECT @user := 'ann'"}[kind]
	get := map[string]string{pg: "SELECT coalesce(current_setting('app.user', true), '')", maria: "SELECT COALESCE(@user, '')"}[kind]
	for name, misuse := range map[string]func(sqlConn) error{
		"ignored error": func(c sqlConn) error { _ = c.exec("SELECT missing"); return nil },
		"rollback":      func(c sqlConn) error { return c.exec("ROLLBACK") },
		"open rows":     func(c sqlConn) error { return c.leaveOpen("SELECT id FROM acct") },
		"journal":       func(c sqlConn) error { return c.exec("UPDATE concordat.participant SET term = term") },
		"panic":         func(sqlConn) error { panic("in the operation") },
	} {
		for i, e := range s.endpoints[kind] {
			if name == "open rows" && kind == maria && i > 0 {
				continue // harmless: the owner has read all rows
			}
			runs := 0
			err := s.Client.Transaction(within(t), func(ctx context.Context) error {
				runs++
				defer func() { _ = recover() }()
				must(t, s.endpoints[kind][0].add(ctx, account, 1))
				return e.do(ctx, misuse)
			})
			if err == nil || runs != 1 {
				t.Errorf("%s at endpoint %d: %d runs, %v", name, i, runs, err)
			}
			s.expect(t, kind, account, 0)
		}
	}
	for range 20 { // more than the pool has sessions
		tx, ctx := s.begin(t)
		user := ""
		must(t, s.endpoints[kind][0].do(ctx, func(c sqlConn) error { return errors.Join(c.row(get).Scan(&user), c.exec(set)) }))
		if must(t, tx.Commit(ctx)); user != "" {
			t.Fatalf("the session has the user %q of an earlier branch", user)
		}
	}
}

// ListOpen shows the owner and the waiting session. A rollback reaches the owner and frees the lock.
func (s *services) blocks(t *testing.T, kind string) {
	const account = 4
	tx, ctx := s.begin(t)
	must(t, s.endpoints[kind][1].add(ctx, account, 1))
	var waiter sync.WaitGroup
	defer waiter.Wait()
	waiter.Go(func() { s.expect(t, kind, account, 0) })
	var list []*pb.OpenBranch
	cluster.Eventually(t, cluster.Patience, "the branch blocks a session", func() bool {
		list, _ = s.Client.ListOpen(ctx, kind)
		return len(list) == 1 && len(list[0].GetBlocks()) == 1
	})
	if b := list[0]; b.GetId() != tx.ID() || interactive.OwnerOf(b.GetOwner()) != interactive.FromContext(ctx).Owner(kind) {
		t.Errorf("listed %v", b)
	}
	must(t, tx.Rollback(ctx))
	if list, err := s.Client.ListOpen(ctx, kind); len(list) > 0 || err != nil {
		t.Errorf("after the rollback: %v, %v", list, err)
	}
}

// If the owner stops, the other endpoint votes LOST and the transaction runs again.
func (s *services) ownerStops(t *testing.T, kind string) {
	const account = 5
	at := 1
	must(t, s.Client.Transaction(within(t), func(ctx context.Context) error {
		err := s.endpoints[kind][at].add(ctx, account, int64(1+at))
		s.endpoints[kind][1].stop()
		at = 0
		return err
	}))
	s.expect(t, kind, account, 1)
}
