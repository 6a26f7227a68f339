package sdk

import (
	"database/sql"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/seed"
)

const isolationGuide = "docs/design/anomalies.md"

// isolationSetups are the databases in the guide's table.
var isolationSetups = []struct {
	name    string
	engine  Engine
	setting string
}{
	{"PostgreSQL", Postgres, ""},
	{"MariaDB", MariaDB, "SET GLOBAL innodb_snapshot_isolation = OFF"},
	{"MariaDB with snapshot isolation", MariaDB, "SET GLOBAL innodb_snapshot_isolation = ON"},
	{"MySQL", MySQL, ""},
}

// TestIsolation checks what the guide to isolation says. Libraries other than Go's need -all.
func TestIsolation(t *testing.T) {
	names := slices.DeleteFunc(languageNames(), func(language string) bool { return language != "go" && !*all })
	if len(names) == 0 {
		t.Skip("runs for Go, or with -all")
	}
	buildFirst(t, names...)
	in := install(t, 1, servers()...)

	for _, language := range names {
		variant := mixedVariant(t, language)
		for _, setup := range isolationSetups {
			if !selected(setup.engine) {
				continue
			}
			t.Run(language+"/"+setup.name, func(t *testing.T) {
				if d := in.databases[setup.engine][0]; setup.setting != "" {
					d.Do(t, setup.setting)
					d.SetMaxIdleConns(0) // only new sessions get the setting
					d.SetMaxIdleConns(poolSize)
				}

				// These tests show what the database does by itself, which a read that waits would hide.
				target := in.target(t, language, variant, setup.engine, noReadWaits)
				target.Run(t, warmUp, false)
				testHermitage(t, target, setup.name)
				t.Run("long race", func(t *testing.T) { testLongRace(t, target, setup.name) })
				t.Run("following a table", func(t *testing.T) { testFollowers(t, target) })
				t.Run("two databases", func(t *testing.T) { target.Run(t, Case{Run: serializableRoutes}, false) })
				if *all && setup.engine != Postgres {
					t.Run("read replica", func(t *testing.T) { target.Run(t, Case{Run: refusesInnoDBReplica}, false) })
				}
			})
		}

		for _, engines := range [][2]Engine{{Postgres, MariaDB}, {MySQL, MySQL}} {
			if !selected(engines[0]) || !selected(engines[1]) {
				continue
			}
			t.Run(fmt.Sprintf("%s/audit/%s+%s", language, engines[0], engines[1]), func(t *testing.T) {
				a := in.databases[engines[0]][0]
				b := in.databases[engines[1]][1]
				app := in.StartApp(t, language, variant, Pools{A: a.Pool(12), B: b.Pool(12), Strict: a.Pool(1)}, noReadWaits)
				target := &Target{System: in.System, App: app, A: a, B: b}
				target.Run(t, Case{Run: auditWithoutLocks}, false)
				target.Run(t, Case{Run: auditDuringTransfers}, false)
			})
		}
	}
}

// testHermitage has a subtest for each cell in the rows of one database.
func testHermitage(t *testing.T, target *Target, database string) {
	var tests []func()
	for _, level := range []sql.IsolationLevel{sql.LevelReadUncommitted, sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable} {
		documented := documentedRow(t, database, strings.ToUpper(level.String()))
		for _, s := range slices.CompactFunc(slices.Clone(schedules), func(a, b schedule) bool { return a.anomaly == b.anomaly }) {
			cell := Case{Run: func(c *C) {
				got := prevents(c, level, s.anomaly)
				c.Check(got == documented[s.anomaly], "%s says %q, but the result is %q", isolationGuide, documented[s.anomaly], got)
			}}
			tests = append(tests, func() { t.Run(level.String()+"/"+s.anomaly, func(t *testing.T) { target.Run(t, cell, false) }) })
		}
	}
	limited(2, tests)
}

// prevents plays the schedules of an anomaly with local and with global transactions, which must agree. It returns the
// word for the guide's table.
func prevents(c *C, level sql.IsolationLevel, anomaly string) string {
	service := roundRobin(c, c.App, c.Peer(c.Pools, noReadWaits)) + "/" + strings.ReplaceAll(strings.ToLower(level.String()), " ", "-")

	word := "yes"
	for _, s := range schedules {
		if s.anomaly != anomaly {
			continue
		}
		control := s.play(c, func() executor { return localExecutor(c, level) })
		global := s.play(c, func() executor { return globalExecutor(c, service) })
		c.Logf("\nlocal:  %+v\nglobal: %+v", control, global)

		c.Check(len(control.committed) > 0 && len(global.committed) > 0, "no transaction has committed")
		c.Check(s.occurred(global) == s.occurred(control), "the anomaly occurs locally: %v, globally: %v", s.occurred(control), s.occurred(global))

		switch {
		case s.occurred(global) && s.inWrite && word == "yes":
			word = "reads"
		case s.occurred(global):
			word = "no"
		}
	}
	return word
}

// documentedRow returns a row of the guide's table, by the headings of its columns.
func documentedRow(t *testing.T, database, level string) map[string]string {
	page, err := os.ReadFile(filepath.Join(Root(), isolationGuide))
	must(t, err)

	var headings []string
	row := map[string]string{}
	for line := range strings.Lines(string(page)) {
		cells := strings.Split(strings.Trim(line, "| \n"), " | ")
		switch {
		case strings.HasPrefix(line, "| database | level |"):
			headings = cells
		case strings.HasPrefix(line, "| "+database+" | "+level+" |"):
			for i, heading := range headings {
				row[heading] = strings.Trim(cells[i], "*")
			}
		}
	}
	return row
}

// serializableRoutes tries a write skew on routes with the level SERIALIZABLE, for which the caller has not asked. Each
// transaction reads in one database, and writes in the other what the other has read. Neither PostgreSQL database sees the
// cycle. In InnoDB the reads take locks, which prevent it.
func serializableRoutes(c *C) {
	x, y := c.Rows()
	call := func(step Step) Step { return Call(c.App.URL+"/serializable", step) }

	if c.Engine.IsPostgres() {
		second := c.Then(func() { c.Holding(call(y.Read()), call(x.Add(-100))).OK("100") })
		c.Holding(call(x.Read()), second, call(y.Add(-100))).OK("100").Ran(1)
		x.Is(0)
	} else {
		second := c.Then(func() {
			run := c.NewHoldingRun().With(Timeout, briefest)
			run.Post("/serializable", y.Read()).OK("100")
			run.Post("/serializable", Try(x.Add(-100))).Answers(409, connectionLost)
			y.Unlocked()
		})
		c.Holding(call(x.Read()), second, call(y.Add(-100))).OK("100").Ran(1)
	}
	y.Is(0)
}

// auditWithoutLocks shows that two databases have no common snapshot.
func auditWithoutLocks(c *C) {
	x, y := c.Rows()
	route := c.App.URL + "/repeatable-read"
	transfer := c.Then(func() { c.Transaction(x.Add(-10), y.Add(10)).OK() })
	c.Holding(Call(route, x.Read()), transfer, Call(route, y.Read())).OK("100", "110")
	x.Is(90)
	y.Is(110)
}

// auditDuringTransfers adds up the accounts of two databases with locking reads.
func auditDuringTransfers(c *C) {
	const audits, total = 40, 400
	c.Ctx = c.T.Context() // on a busy machine, this takes longer than a case may
	rows := []*Row{c.Row("a"), c.Row("a"), c.Row("b"), c.Row("b")}

	var transfers atomic.Int64
	done := c.Event("the audits have ended")
	defer done.Set()
	wait := c.Go(func() {
		Concurrently(3, func(client int) {
			for !done.IsSet() {
				amount := 1 + seed.Rand.Int64N(50)
				c.Script(patient(c.Call(pick(rows[:2]).Add(amount)), c.Call(pick(rows[2:]).Add(-amount))).With("hold", client > 0)).OK()
				transfers.Add(1)
			}
		})
	})

	// One audit makes a call for each row, and the other, without a hold, one for each database.
	shared := func(r *Row) Step {
		if r.DB.Server.Engine.IsPostgres() {
			return c.Call(Query(r.PoolName, r.Select()+" FOR SHARE"))
		}
		return c.Call(Query(r.PoolName, r.Select()+" LOCK IN SHARE MODE"))
	}
	kinds := []Step{
		patient(shared(rows[0]), shared(rows[1]), shared(rows[2]), shared(rows[3])).With("hold", true),
		patient(c.Call(forUpdate(rows[0]), forUpdate(rows[1])), c.Call(forUpdate(rows[2]), forUpdate(rows[3]))),
	}
	for i := range audits {
		before := transfers.Load()
		results := c.Script(kinds[i%2]).OK(Any, Any, Any, Any).Results

		sum := 0
		for _, result := range results[len(results)-len(rows):] {
			balance, err := strconv.Atoi(result)
			c.Must(err)
			sum += balance
		}
		c.Check(sum == total, "audit %d has seen %q", i, results)
		c.Eventually("another transfer commits", func() bool { return transfers.Load() > before })
	}

	done.Set()
	wait()
	c.Logf("%d audits during %d transfers", audits, transfers.Load())
	for _, r := range rows {
		r.Unlocked()
		r.Expected = r.Balance() // the audits have checked the sum
	}
}
