package main

import (
	"bufio"
	"context"
	"database/sql"
	"fmt"
	"net"
	"runtime"
	"strings"
	"sync/atomic"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// environment returns the variables with which a library finds the cluster.
func (c *cluster) environment() []string {
	var urls []string
	for _, n := range c.Nodes {
		urls = append(urls, c.URL(n))
	}
	return []string{"CONCORDAT_HTTP_NODES=" + strings.Join(urls, ","), "CONCORDAT_CREDENTIALS=" + localcluster.CredentialsIn(c.bed.dir).File(auth.Admin)}
}

// applicationHost is where applications get their requests. Unlike 127.0.0.1, a link does not slow it down.
const applicationHost = "127.0.0.2"

// transaction is what an application does for a request.
type transaction string

const (
	transfer transaction = "transfer" // withdraws from an account in one database, and deposits in the other
	checkout transaction = "checkout" // buys a customer's cart with JPA; only in Spring
)

// application is a separate process that runs transactions over two databases.
//
// It opens BENCH_CLIENTS connections to BENCH_PORT of applicationHost, which cost less than HTTP. A request is a line with
// a transaction and the number of an account or a customer. The answer is the line "committed", or an error.
type application struct {
	*system
	process     *localcluster.Process
	connections []net.Conn // by caller
	ledgers     [2]*sql.DB
	counts      map[transaction]*counts
}

type counts struct{ tried, committed atomic.Int64 }

// startApplication starts an application for a number of callers. s has the other processes that it needs.
func (bed *testbed) startApplication(ctx context.Context, s *system, ledgers [2]*sql.DB, callers int, command, env []string) *application {
	listener := must(net.Listen("tcp", applicationHost+":0"))
	defer listener.Close()
	env = append(env, fmt.Sprint("BENCH_CLIENTS=", callers), fmt.Sprint("BENCH_PORT=", listener.Addr().(*net.TCPAddr).Port))

	a := &application{system: s, ledgers: ledgers, counts: map[transaction]*counts{transfer: {}, checkout: {}}}
	// An application exits when a connection closes, so the garbage collector must not close one before the process is killed.
	bed.atEnd(func() error { runtime.KeepAlive(a); return nil })
	a.process = bed.launch(s.name, command, env)
	s.applications = append(s.applications, a.process.PID())

	defer context.AfterFunc(ctx, func() { _ = listener.Close() })()
	go func() { _, _ = a.process.Wait(), listener.Close() }()
	for range callers {
		a.connections = append(a.connections, must(listener.Accept()))
	}
	return a
}

// launch starts a process that is killed when the experiment ends.
func (bed *testbed) launch(name string, command, env []string) *localcluster.Process {
	p := localcluster.NewProcess(name, command[0], bed.dir, command[1:], env)
	check(p.Start())
	bed.atEnd(func() error {
		if !p.Running() {
			return p.Crashed()
		}
		return p.Kill()
	})
	return p
}

// running returns the system in which the application runs a transaction, for so many accounts or customers in turn.
func (a *application) running(kind transaction, accounts uint64) *system {
	s := *a.system
	s.do = func(ctx context.Context, caller int, number uint64) error {
		a.counts[kind].tried.Add(1)
		answer, err := a.ask(ctx, caller, fmt.Sprint(kind, " ", number%accounts))
		if err != nil {
			return fmt.Errorf("%s: %w", a.name, err)
		} else if answer != "committed" {
			return fmt.Errorf("%s: %s", a.name, answer)
		}
		a.counts[kind].committed.Add(1)
		return nil
	}
	return &s
}

// ask sends a line over a caller's connection, and returns the answer.
func (a *application) ask(ctx context.Context, caller int, request string) (answer string, err error) {
	conn := a.connections[caller]
	deadline, _ := ctx.Deadline()
	if err = conn.SetDeadline(deadline); err == nil {
		_, err = fmt.Fprintln(conn, request)
	}
	if err == nil {
		answer, err = bufio.NewReaderSize(conn, 64).ReadString('\n')
	}
	if err != nil {
		_ = conn.Close() // or the next request would get a late answer
	}
	return strings.TrimSpace(answer), err
}

// auditTransfers checks that the databases have the transfers that their applications have reported.
func auditTransfers(ctx context.Context, apps ...*application) {
	checkReported(transfer, transferred(ctx, apps[0].ledgers), apps)
}

// checkReported checks the number of transactions that the applications' databases have. It is exact unless one has failed.
func checkReported(kind transaction, found int64, apps []*application) {
	var tried, committed int64
	for _, a := range apps {
		tried += a.counts[kind].tried.Load()
		committed += a.counts[kind].committed.Load()
	}
	if found < committed || found > tried {
		check(fmt.Errorf("%d of %d requests for a %s have committed, but the databases of %s have %d", committed, tried, kind, apps[0].name, found))
	}
	logf("the databases of %s have %d of %d reported %ss", apps[0].name, found, committed, kind)
}
