package main

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/concordat-tx/concordat/internal/localcluster"
	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// A library's floor is a straight-line program that sends the same SQL and the same Submit, with the same driver, pool,
// TLS and HTTP stack. It handles no failure and sets no timer, so its CPU time is what the protocol itself costs.

// The conditions of libraryCost, and its figures. The CPU time is that of the application's process, for a transaction.
const (
	asCaller, asService = "caller", "service"
	warmCPU, coldCPU    = "application CPU µs", "application CPU µs, cold"
	floorSuffix         = "-floor"
)

// coldTransactions is how many of a new process's transactions count as cold.
const coldTransactions = 1000

// language has the commands of an application with the library, and of its floor. Both take the DSNs of two databases.
type language struct {
	name           string
	library, floor func(dsns []string) (command []string)
	hasJIT         bool
}

// withArguments returns a command of language that takes the DSNs as its last arguments.
func withArguments(command ...string) func(dsns []string) []string {
	return func(dsns []string) []string { return slices.Concat(command, dsns) }
}

func goFloor(ctx context.Context, b *bench) {
	self := must(os.Executable())
	libraryCost(ctx, b, language{name: "Go", library: withArguments(self, transferRole), floor: withArguments(self, floorRole)})
}

func javaFloor(ctx context.Context, b *bench) {
	spring := b.newSpring(ctx, usualCallers)
	withProfile := func(profile string) func([]string) []string {
		return func(dsns []string) []string { return spring.command(dsns, quickStart(profile)...) }
	}
	libraryCost(ctx, b, language{name: "Java", library: withProfile(concordatProfile), floor: withProfile(floorProfile), hasJIT: true})
}

func pythonFloor(ctx context.Context, b *bench) {
	script := func(name string) func([]string) []string { return withArguments(b.pythonCommand(ctx, name)...) }
	libraryCost(ctx, b, language{name: "Python", library: script("transfer.py"), floor: script("floor.py")})
}

func typeScriptFloor(ctx context.Context, b *bench) {
	script := func(name string) func([]string) []string { return withArguments(b.typeScriptCommand(ctx, name)...) }
	libraryCost(ctx, b, language{name: "TypeScript", library: script("transfer.mjs"), floor: script("floor.mjs"), hasJIT: true})
}

// floorBed is the cluster and the databases that a library and its floor share.
type floorBed struct {
	*cluster
	db        *server
	dsns      [2]string
	pools     [2]*sql.DB
	client    *concordat.Client // calls the services
	committed atomic.Int64
}

// subject is a library or its floor, in one role.
type subject struct {
	name, role string
	command    []string
	running    *application
}

// libraryCost measures the CPU time of an application against that of its floor. As a caller, the application transfers
// between two databases. As a service, it handles one request with one UPDATE, and this process is its caller.
func libraryCost(ctx context.Context, b *bench, lang language) {
	f := &floorBed{db: b.postgres()}
	f.cluster, f.dsns = b.newTestbed("floor").startLedgers(ctx, f.db)
	f.pools = b.openPools(f.db, f.dsns)
	f.client = f.library(f.Nodes...)

	var subjects []*subject
	for _, role := range []string{asCaller, asService} {
		subjects = append(subjects,
			&subject{name: lang.name, role: role, command: lang.library(f.dsns[:])},
			&subject{name: lang.name + floorSuffix, role: role, command: lang.floor(f.dsns[:])})
	}
	inRandomOrder := func(round int, measure func(*subject)) {
		b.turn(round)
		for _, i := range rand.Perm(len(subjects)) {
			measure(subjects[i])
			subjects[i].running.drain(ctx)
		}
	}

	// A cold round needs new processes and takes long, so there are fewer.
	for round := range max(b.Rounds/3, 1) {
		inRandomOrder(round, func(s *subject) {
			f.restart(ctx, s)
			b.add(s.name, s.role, coldCPU, cpuOfOperations(ctx, s.running.system, s.pids(), 0, coldTransactions))
		})
	}

	if lang.hasJIT {
		inRandomOrder(0, func(s *subject) { b.warmUp(ctx, s.running.system, usualCallers, b.CompilerWarmup/4) })
	}
	for round := range 2 * b.Rounds {
		inRandomOrder(round, func(s *subject) {
			b.add(s.name, s.role, warmCPU, cpuOfOperations(ctx, s.running.system, s.pids(), b.Duration/2, 1))
		})
	}

	if moved := transferred(ctx, f.pools); moved != f.committed.Load() {
		check(fmt.Errorf("the applications committed %d transfers, but the databases have %d", f.committed.Load(), moved))
	}
}

func (s *subject) pids() []int { return []int{s.running.process.PID()} }

// restart replaces the process of a subject with a new one.
func (f *floorBed) restart(ctx context.Context, s *subject) {
	if s.running != nil {
		check(s.running.process.Kill())
	}

	env := append(f.environment(), f.messages(ctx)...)
	address := f.bed.freeAddresses(1)[0]
	if s.role == asService {
		_, port, _ := net.SplitHostPort(address)
		env = append(env, "BENCH_SERVICE_PORT="+port)
	}
	sys := f.system(s.name+"-"+s.role, nil, nil, nil)
	s.running = f.bed.startApplication(ctx, sys, f.pools, usualCallers, s.command, env)

	transfer := sys.do
	if s.role == asService {
		transfer = f.transferThrough("http://" + address + "/deposit")
	}
	sys.do = func(ctx context.Context, caller int, number uint64) error {
		err := transfer(ctx, caller, number)
		if err == nil {
			f.committed.Add(1)
		}
		return err
	}
}

// transferThrough returns a transfer that withdraws in this process, and calls a service for the deposit.
func (f *floorBed) transferThrough(url string) func(ctx context.Context, caller int, number uint64) error {
	own, service := concordat.WrapDB(f.pools[0]), newServiceClient()
	return func(ctx context.Context, _ int, number uint64) error {
		_, err := f.client.Transaction(ctx, func(ctx context.Context) error {
			if err := f.db.update(ctx, own, 0, number); err != nil {
				return err
			}
			return callService(ctx, service, url, number%accounts)
		})
		return err
	}
}

// messages returns the environment variables with what a floor sends, as docs/design/libraries specifies it for
// PostgreSQL's fast path. A floor replaces {id} and {run} with those of its transaction.
func (f *floorBed) messages(ctx context.Context) []string {
	const begin = "BEGIN; CALL concordat.begin_branch('{id}:{run}', 10000, 1253, false, NULL, 3); SAVEPOINT s"
	env := []string{"FLOOR_BEGIN=" + begin}

	var receipts [2]string
	for i := range receipts {
		branch := fmt.Sprintf("{id}:{run}:%s:9990:%012x", f.owner(ctx, i, begin), i)
		receipts[i] = ledgers[i] + "=" + branch
		env = append(env,
			fmt.Sprintf("FLOOR_PREPARE_%d=RELEASE s; SAVEPOINT concordat_mark; CALL concordat.mark_branch('%s', 0); PREPARE TRANSACTION '%s'", i, receipts[i], branch),
			fmt.Sprintf("FLOOR_COMMIT_%d=COMMIT PREPARED '%s'", i, branch))
	}

	f.findLeader(ctx)
	leader := f.Nodes[f.leader]
	since := must(f.atLeader()[0].Status(ctx, leader.RPC)).GetIndex()
	const submit = `{"id":"{id}","run":"{run}","since":"%d","wait":"COMPLETED","own_receipts":[%q,%q],"report":{"name":"floor","duration":"0.1s"}}`
	return append(env,
		"FLOOR_URL="+f.URL(leader)+"/v1/transactions",
		"FLOOR_CA="+localcluster.CredentialsIn(f.bed.dir).CAFile(),
		"FLOOR_SUBMIT="+fmt.Sprintf(submit, since, receipts[0], receipts[1]),
		"FLOOR_RECEIPTS=1 "+receipts[1]) // the response of a service
}

// owner returns the part of a branch's name that identifies the cluster and database i. A library remembers it.
func (f *floorBed) owner(ctx context.Context, i int, begin string) string {
	conn := must(f.pools[i].Conn(ctx))
	defer conn.Close()

	var receipt string
	must(conn.ExecContext(ctx, newRun().Replace(begin)))
	check(f.db.update(ctx, conn, i, 0))
	check(conn.QueryRowContext(ctx, "SELECT concordat.name_branch(false, true)").Scan(&receipt))
	must(conn.ExecContext(ctx, "ROLLBACK"))
	return strings.Split(receipt, ":")[2]
}

// floorTable shows the results of libraryCost, for every tree.
func (r *results) floorTable() (table string) {
	for _, f := range r.conditions(warmCPU) {
		if strings.HasSuffix(f.System, floorSuffix) {
			continue
		}
		row := fmt.Sprintf("| %s | %s |", f.System, f.Condition)
		if f.Tree != here {
			row = fmt.Sprintf("| %s at %s | %s |", f.System, f.Tree, f.Condition)
		}

		for _, name := range []string{warmCPU, coldCPU} {
			library := r.valuesOf(f.Tree, f.System, f.Condition, name)
			floor := r.valuesOf(f.Tree, f.System+floorSuffix, f.Condition, name)
			row += fmt.Sprintf(" %s | %s | %.2f |", number(median(library)), number(median(floor)), median(ratio(library, floor)))
		}
		table += row + "\n"
	}
	if table == "" {
		return ""
	}

	rows := slices.Sorted(strings.Lines(table))
	return "| library | role | warm, µs | floor | ratio | cold, µs | floor | ratio |\n|---|---|---:|---:|---:|---:|---:|---:|\n" + strings.Join(rows, "")
}
