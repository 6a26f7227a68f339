package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const withPython, withTypeScript = "python-concordat", "typescript-concordat"

// pythonCost measures the application in the folder python.
func pythonCost(ctx context.Context, b *bench) {
	b.measureScript(ctx, withPython, b.pythonCommand(ctx, "transfer.py")...)
}

// buildPython installs the frameworks that this tree pins. A base uses them too.
func buildPython(ctx context.Context, _ string) {
	check(skip.NeedsProgram("python3", "python3-venv"))
	must(output(ctx, repository(ctx), "make", "-C", "sdk/python", ".venv/installed"))
}

// pythonCommand runs a script of the folder python with the library of the tree that is measured.
func (b *bench) pythonCommand(ctx context.Context, script string) []string {
	root := repository(ctx)
	return []string{
		"env", "PYTHONDONTWRITEBYTECODE=1", "PYTHONPATH=" + filepath.Join(b.Source, "sdk/python/src"),
		filepath.Join(root, "sdk/python/.venv/bin/python"), filepath.Join(root, "test/bench/python", script),
	}
}

// typeScriptCost is pythonCost for the folder typescript.
func typeScriptCost(ctx context.Context, b *bench) {
	b.measureScript(ctx, withTypeScript, b.typeScriptCommand(ctx, "transfer.mjs")...)
}

// typeScriptCommand is pythonCommand for the folder typescript.
func (b *bench) typeScriptCommand(ctx context.Context, script string) []string {
	return []string{"node", filepath.Join(repository(ctx), "test/bench/typescript", script), filepath.Join(b.Source, "sdk/typescript")}
}

// buildTypeScript compiles the library of a tree, with the packages that this tree pins.
func buildTypeScript(ctx context.Context, source string) {
	check(skip.NeedsProgram("node", "nodejs"))
	root := repository(ctx)
	library := filepath.Join(source, "sdk/typescript")
	must(output(ctx, root, "make", "-C", "sdk/typescript"))
	if source != root {
		must(output(ctx, library, "ln", "-sfn", filepath.Join(root, "sdk/typescript/node_modules"), "node_modules"))
		must(output(ctx, library, "npm", "run", "build"))
	}
}

// measureScript measures the transfers of an application that takes the DSNs of its two databases as its last arguments.
func (b *bench) measureScript(ctx context.Context, name string, command ...string) {
	db := b.postgres()
	bed := b.newTestbed(name)
	c, dsns := bed.startLedgers(ctx, db)
	a := bed.startApplication(ctx, c.system(name, nil, db.processes, nil), bed.openPools(db, dsns), usualCallers,
		append(command, dsns[:]...), c.environment())

	b.warmUp(ctx, a.system, usualCallers, 8*b.Duration) // Node compiles the code that is hot
	b.measureRows(ctx, row{a.system, usualCallers, true})
	a.checkTransfers(ctx)
}

// environment returns the variables with which a library finds the cluster.
func (c *cluster) environment() []string {
	var urls []string
	for _, n := range c.Nodes {
		urls = append(urls, c.URL(n))
	}
	return []string{"CONCORDAT_HTTP_NODES=" + strings.Join(urls, ","), "CONCORDAT_CREDENTIALS=" + localcluster.CredentialsIn(c.bed.dir).File(auth.Admin)}
}

// applicationHost is where applications get their requests. Unlike 127.0.0.1, delayLoopback does not slow it down.
const applicationHost = "127.0.0.2"

// transferRequest asks for one UPDATE of an account in each of the first databases: a withdrawal and a deposit in turn.
type transferRequest struct {
	account   uint64
	databases int // Go and the floors always use two
	reads     int // before each UPDATE; only in Spring
}

// application is a separate process that transfers between databases.
//
// It opens BENCH_CLIENTS connections to BENCH_PORT of applicationHost, which cost less than HTTP. A request is a line with
// the three numbers of a transferRequest. The answer is the line "committed", or an error.
// If BENCH_SERVICE_PORT is set, it first listens there for POST /deposit?ACCOUNT, which updates its second database.
type application struct {
	*system
	process          *localcluster.Process
	connections      []net.Conn // by caller
	ledgers          [2]*sql.DB
	tried, committed atomic.Int64
}

// startApplication starts an application for a number of callers, and makes s call it.
func (bed *testbed) startApplication(ctx context.Context, s *system, ledgers [2]*sql.DB, callers int, command, env []string) *application {
	listener := must(net.Listen("tcp", applicationHost+":0"))
	defer listener.Close()
	env = append(env, fmt.Sprint("BENCH_CLIENTS=", callers), fmt.Sprint("BENCH_PORT=", listener.Addr().(*net.TCPAddr).Port))

	a := &application{system: s, ledgers: ledgers, process: localcluster.NewProcess(s.name, command[0], bed.dir, command[1:], env)}
	check(a.process.Start())
	bed.atEnd(func() error {
		if !a.process.Running() {
			return a.process.Crashed()
		}
		return a.process.Kill()
	})

	defer context.AfterFunc(ctx, func() { _ = listener.Close() })()
	go func() { _, _ = a.process.Wait(), listener.Close() }()
	for range callers {
		a.connections = append(a.connections, must(listener.Accept()))
	}

	s.do = func(ctx context.Context, caller int, number uint64) error {
		return a.transfer(ctx, caller, transferRequest{account: number % accounts, databases: 2})
	}
	return a
}

// withReads returns the system whose transfers have the reads of a request.
func (a *application) withReads() *system {
	reading := *a.system
	reading.name += withReads
	reading.do = func(ctx context.Context, caller int, number uint64) error {
		return a.transfer(ctx, caller, transferRequest{account: number % accounts, databases: 2, reads: readsOfRequest})
	}
	return &reading
}

func (a *application) transfer(ctx context.Context, caller int, t transferRequest) error {
	a.tried.Add(1)
	answer, err := a.ask(ctx, caller, fmt.Sprint(t.account, t.databases, t.reads))
	if err != nil {
		return err
	} else if answer != "committed" {
		return errors.New(answer)
	}
	a.committed.Add(1)
	return nil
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

// checkTransfers checks that the databases have the transfers that the application has reported.
func (a *application) checkTransfers(ctx context.Context) {
	if moved := transferred(ctx, a.ledgers); moved < a.committed.Load() || moved > a.tried.Load() {
		check(fmt.Errorf("%s committed %d of %d transfers, but the databases have %d", a.name, a.committed.Load(), a.tried.Load(), moved))
	}
}
