package sdk

import (
	"fmt"
	"math/rand/v2"
	"slices"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A part is an independent piece of a generated handler. It catches its own errors and resets its own settings, unless
// it is the last. So every part runs, and any of them can be removed to make a reproducer smaller.
type part struct {
	steps []Step
	// references are the scripts whose results, without a global transaction, are correct. By default, steps is the only one.
	references [][]Step
	// feature selects the entry of knownDifferences that applies, if any.
	feature feature
	// earlyCallback is the number of a commit callback that may run once before the global commit, or 0.
	earlyCallback int64
}

// A generator writes random handlers for one pool. The same seed gives the same handler, apart from the ids of its rows.
type generator struct {
	*rand.Rand
	*lane
	c        *C
	number   int  // of the handler
	readOnly bool // such a branch is not prepared, and so ends in another way
	held     bool // the handler is spread over several calls
	mixed    bool // it also has the less common statements
	labels   int
}

// The accounts of a lane, as offsets from its first id.
const (
	firstRow = 1 + iota
	secondRow
	simpleRow // no transaction changes it twice, so it has no intermediate state
	absentRow
	sharedRow = absentRow + 2 // only another session writes it
)

func oneOf[E any](g *generator, choices ...E) E { return choices[g.IntN(len(choices))] }

func (g *generator) oneIn(n int) bool { return g.IntN(n) == 0 }

// some returns one to three steps.
func (g *generator) some(next func() Step) (steps []Step) {
	for range 1 + g.IntN(3) {
		steps = append(steps, next())
	}
	return steps
}

// sequentialHandler returns a handler that uses one connection at a time.
func (g *generator) sequentialHandler() []part {
	parts := g.sequentialParts()
	if g.Engine.IsPostgres() {
		return slices.Insert(parts, 0, g.sharedReads())
	}
	return parts
}

func (g *generator) sequentialParts() (parts []part) {
	g.readOnly = g.oneIn(4)
	for range 2 + g.IntN(3) {
		next := oneOf(g, g.statement, g.connection, g.transaction, g.transaction)
		parts = append(parts, part{steps: []Step{next(), g.settings()}})
	}

	// The features take turns, so that a short run has them all. Such a handler does not fail by itself, which would
	// hide the refusal.
	turn := g.number / 5
	switch g.number % 5 {
	case 0:
		refusable := g.refusable()
		return slices.Insert(parts, g.IntN(len(parts)), refusable[turn%len(refusable)])
	case 1:
		if !g.Engine.IsPostgres() && turn%2 == 0 {
			return slices.Insert(parts, 0, g.lockThenRead())
		}
		parts = slices.Insert(parts, g.IntN(len(parts)), g.secondWriter())
	case 2:
		parts = slices.Insert(parts, g.IntN(len(parts)), g.readOnlySession())
	}

	switch g.IntN(6) {
	case 0:
		parts = append(parts, part{steps: []Step{oneOf(g, Fail(409), g.failure())}})
	case 1:
		parts = append(parts, g.lastingSetting())
	}
	return parts
}

// overlappingHandler returns a handler in which local transactions are open at the same time.
func (g *generator) overlappingHandler() (parts []part) {
	if g.oneIn(2) {
		parts = append(parts, part{steps: []Step{g.transaction()}})
	}
	overlap := oneOf(g, g.concurrent, g.concurrent, g.concurrent, g.writerInReader, g.writerInReader, g.readerInWriter, g.writerInWriter, g.watchedWriter)
	return append(parts, overlap(), part{steps: []Step{g.statement(), g.settings()}})
}

// Statements

func (g *generator) anyRow() int64 { return g.firstID + oneOf[int64](g, firstRow, secondRow) }

func (g *generator) amount() int64 { return 1 + g.Int64N(999) }

// qualified returns a name that is valid whatever the connection's schema.
func (g *generator) qualified(name string) string { return g.Dialect("public.", "") + name }

// labelled returns a query whose result says which step it comes from, because concurrent steps yield in any order.
func (g *generator) labelled(expression, rest string) Step {
	g.labels++
	return Query(g.pool, fmt.Sprintf("SELECT CAST(concat('q%d=', %s) AS %s)%s", g.labels, expression, g.Dialect("text", "CHAR"), rest))
}

func (g *generator) balance(row int64, locking string) Step {
	return g.labelled("balance", fmt.Sprintf(" FROM %s WHERE id = %d%s", g.qualified("accounts"), row, locking))
}

func (g *generator) read() Step { return g.balance(g.anyRow(), "") }

func (g *generator) settings() Step { return g.labelled(g.tenantState(), "") }

// update doubles the balance, so that the order of writes shows in the row.
func (g *generator) update() Step {
	return Exec(g.pool, fmt.Sprintf("UPDATE %s SET balance = 2 * balance + %d WHERE id = %d", g.qualified("accounts"), g.amount(), g.anyRow()))
}

func (g *generator) writingFunction() Step {
	return Query(g.pool, fmt.Sprintf("SELECT %s(%d, %d)", g.qualified("credit"), g.anyRow(), g.amount()))
}

func (g *generator) write() Step {
	return oneOf(g, Add(g.pool, g.anyRow(), g.amount()), g.update(), g.writingFunction())
}

// failure returns a statement that the database rejects.
func (g *generator) failure() Step {
	if g.readOnly || g.oneIn(3) {
		return Query(g.pool, "SELECT nothing")
	}
	return Insert(g.pool, g.anyRow(), 0)
}

func (g *generator) statement() Step {
	switch {
	case g.mixed && g.oneIn(2):
		return g.uncommonStatement()
	case g.oneIn(8):
		return Try(g.failure())
	case g.Engine.IsPostgres() && g.oneIn(4):
		return g.localSetting()
	case g.readOnly || g.oneIn(3):
		return oneOf(g, g.read(), Read(g.pool, g.anyRow()), g.settings())
	case g.oneIn(5):
		return Try(Insert(g.pool, g.firstID+absentRow, g.amount()))
	}
	return g.write()
}

// Settings

func (g *generator) tenant() string { return fmt.Sprint("tenant", g.IntN(100)) }

// call runs one of the generated functions.
func (g *generator) call(functions []string, value string) Step {
	return Query(g.pool, fmt.Sprintf("SELECT %s('%s')", oneOf(g, functions...), value))
}

// localSetting changes a setting until the end of the transaction. Only PostgreSQL can, so the others read the settings.
func (g *generator) localSetting() Step {
	switch {
	case !g.Engine.IsPostgres():
		return g.settings()
	case g.functions.logIn != nil && g.oneIn(3):
		return g.call(g.functions.logIn, g.tenant())
	}
	return oneOf(g,
		setLocalTenant(g.pool, g.tenant()),
		Query(g.pool, "SELECT set_config('app.tenant', '"+g.tenant()+"', true)"),
		Exec(g.pool, "SET LOCAL ROLE "+clerkRole(g.db)),
		Exec(g.pool, "SET LOCAL search_path = tenant, public"))
}

// connection changes a setting of one connection, works on it, and resets the setting.
func (g *generator) connection() Step {
	work := append(g.some(func() Step {
		if g.readOnly {
			return g.read()
		}
		return oneOf(g, g.read(), g.update(), g.writingFunction(), Try(Query(g.pool, "SELECT nothing")))
	}), g.settings())

	set, reset := g.setTenant(g.tenant()), g.setTenant("")
	if g.Engine.IsPostgres() {
		if g.oneIn(2) {
			return OnConnection(g.pool, work...).With("schema", "tenant")
		}
		switch {
		case g.oneIn(3):
			set = Exec(g.pool, "SET ROLE "+clerkRole(g.db))
			reset = Exec(g.pool, "RESET ROLE")
		case g.functions.customer != nil && g.oneIn(2):
			set = g.call(g.functions.customer, g.tenant())
			reset = g.call(g.functions.customer, "")
		}
	}
	return OnConnection(g.pool, slices.Concat([]Step{set}, work, []Step{essential(reset)})...)
}

// lastingSetting leaves a setting on the pooled connection. Before or after it, a local one may have the same name.
func (g *generator) lastingSetting() part {
	steps := []Step{g.localSetting(), g.setTenant(g.tenant()), g.localSetting()}
	return part{steps: []Step{g.ended(steps[g.IntN(2) : 2+g.IntN(2)]...), g.settings()}}
}

// readOnlySession tries to write while the session's transactions are read-only by default.
func (g *generator) readOnlySession() part {
	if g.Language == "java" && g.Engine == MySQL {
		return part{} // its driver sends nothing but queries on a read-only session, not even the reset
	}

	work := []Step{g.setAccessMode("READ ONLY"), g.read(), Try(g.update()), essential(g.setAccessMode("READ WRITE"))}
	p := part{steps: []Step{OnConnection(g.pool, work...)}}
	if !g.Engine.IsPostgres() {
		p.feature = readOnlyWrite
	}
	return p
}

// Another session

// otherSessionWrites commits a change of sharedRow while the handler waits.
func (g *generator) otherSessionWrites() Step {
	statement := fmt.Sprintf("UPDATE accounts SET balance = balance + %d WHERE id = %d", g.amount(), g.firstID+sharedRow)
	return g.c.Ask(func(int, Report) []Step {
		g.db.Do(g.c, statement)
		return nil
	})
}

// secondWriter reads a row before and after another session's commit, at the server's level READ COMMITTED.
func (g *generator) secondWriter() part {
	read := func() Step {
		step := g.balance(g.firstID+sharedRow, "")
		return oneOf(g, step, g.ended(step), g.ended(g.statement(), step))
	}
	return part{steps: []Step{read(), g.otherSessionWrites(), read()}}
}

// lockThenRead has three transactions at InnoDB's default level. The last one locks a row by a write, and must then see
// what another session has committed since the second one.
func (g *generator) lockThenRead() part {
	transaction := func(steps ...Step) Step { return Begin(g.pool, steps...).With("isolation", "repeatable-read") }
	read := func() Step { return g.balance(g.firstID+sharedRow, "") }
	steps := []Step{transaction(g.update()), transaction(read()), g.otherSessionWrites(), transaction(g.update(), read())}
	return part{feature: sharedSnapshot, steps: steps}
}

// Local transactions

func (g *generator) transaction() Step { return g.mayFail(g.body(2)...) }

// body returns statements, and savepoints up to a depth.
func (g *generator) body(depth int) []Step {
	return g.some(func() Step {
		if depth > 0 && g.oneIn(3) {
			return g.mayFail(g.body(depth - 1)...)
		}
		return g.statement()
	})
}

// ended returns a transaction or savepoint that commits or rolls back.
func (g *generator) ended(steps ...Step) Step {
	return Begin(g.pool, steps...).With("end", oneOf(g, "commit", "commit", "rollback"))
}

// mayFail is like ended, but an error may end the transaction, and is caught outside it.
func (g *generator) mayFail(steps ...Step) Step {
	if g.oneIn(4) {
		steps = append(steps, oneOf(g, Fail(500), g.failure()))
	}
	return Try(g.ended(steps...))
}

// refusable returns a part for each feature other than overlap.
func (g *generator) refusable() []part {
	lock := func(postgres, mySQL string) Step {
		return g.labelled(fmt.Sprintf(g.Dialect(postgres, mySQL), g.firstID), "")
	}
	locked := OnConnection(g.pool, lock("pg_advisory_lock(%d)", "GET_LOCK('%d', 0)"), g.update(), lock("pg_advisory_unlock(%d)", "RELEASE_LOCK('%d')"))
	parts := []part{
		{feature: sessionLock, steps: []Step{essential(Try(locked))}},
		{feature: stricterIsolation, steps: []Step{g.read(), Try(serializable(g.pool, g.write()))}},
	}
	if g.Engine.IsPostgres() {
		parts[0].feature = "" // there, a session lock works
		duplicates := Exec(g.pool, fmt.Sprintf("INSERT INTO deferred VALUES (%[1]d), (%[1]d)", g.firstID))
		chooseSchema := OnConnection(g.pool, g.call(g.functions.schema, ""), g.settings(), Exec(g.pool, "RESET search_path"))
		parts = append(parts,
			part{feature: undeclaredSetting, steps: []Step{essential(Try(chooseSchema))}},
			part{feature: notification, steps: []Step{Try(Exec(g.pool, "NOTIFY orders"))}},
			part{feature: deferredViolation, steps: []Step{Try(Begin(g.pool, g.write(), duplicates))}})
	}
	return parts
}

// Overlap

// concurrent runs three transactions in parallel tasks.
func (g *generator) concurrent() part {
	row := g.firstID + simpleRow
	debit := func() Step {
		return Try(Begin(g.pool, g.balance(row, " FOR UPDATE"), pause, Add(g.pool, row, -g.amount())))
	}
	reader := func() Step { return g.ended(g.localSetting(), g.balance(row, ""), pause, g.settings()) }
	writer := func() Step { return g.mayFail(append([]Step{g.write(), pause}, g.body(1)...)...) }
	short := func() Step { return Try(Begin(g.pool, g.write())) }
	failing := func() Step { return Try(Begin(g.pool, g.failure())) }

	p := part{feature: racingWriters}
	var tasks []Step
	switch g.IntN(4) {
	case 0:
		p.feature, tasks = "", []Step{reader(), reader(), debit()}
	case 1:
		tasks = []Step{debit(), debit(), oneOf(g, debit, reader, failing)()}
	case 2:
		tasks = []Step{failing(), short(), oneOf(g, short, g.write)()}
	default:
		tasks = []Step{writer(), writer(), oneOf(g, debit, reader, g.update)()}
	}
	g.Shuffle(len(tasks), func(i, j int) { tasks[i], tasks[j] = tasks[j], tasks[i] })

	a, b, c := tasks[0], tasks[1], tasks[2]
	p.steps = []Step{Parallel(a, b, c)}
	p.references = [][]Step{{a, b, c}, {a, c, b}, {b, a, c}, {b, c, a}, {c, a, b}, {c, b, a}}
	return p
}

// interleaved runs the transaction inner in the middle of another one, in the same task. Either may count as the first.
func (g *generator) interleaved(before []Step, inner Step, after []Step, end string) part {
	around := func(middle ...Step) Step {
		return Begin(g.pool, slices.Concat(before, middle, after)...).With("end", end)
	}
	other := Try(separate(inner)) // also when it runs alone: after a caught error, JPA ends a separate transaction differently
	return part{
		steps:      []Step{around(other)},
		references: [][]Step{{around(), other}, {other, around()}},
	}
}

// writerInReader is a handler that works while the session of its authentication is still open.
func (g *generator) writerInReader() part {
	before := []Step{g.read()}
	if g.oneIn(2) {
		before = append(before, g.localSetting())
	}
	work := oneOf(g, g.body(1), g.some(g.writingFunction))
	return g.interleaved(before, g.ended(append(work, g.settings())...), []Step{g.settings()}, oneOf(g, "commit", "rollback", "rollback"))
}

func (g *generator) readerInWriter() part {
	end := oneOf(g, "commit", "commit", "rollback")
	reader := g.ended(g.settings(), g.read(), g.localSetting(), g.settings())
	p := g.interleaved(append(g.some(g.write), g.localSetting()), reader, []Step{g.read(), g.settings()}, end)
	if end == "rollback" {
		p.feature = dirtyRead
	}
	return p
}

func (g *generator) writerInWriter() part {
	first := g.write()
	readsFirst := g.oneIn(2)
	if readsFirst {
		first = g.read()
	}
	p := g.interleaved([]Step{first}, g.ended(g.some(g.write)...), []Step{g.write()}, oneOf(g, "commit", "rollback"))

	if readsFirst { // READ COMMITTED allows a stale read, so the result is that of two connections
		p.references = [][]Step{p.steps}
	} else {
		p.feature = overlappingWriters
	}
	return p
}

// watchedWriter reads before, during and after another transaction's writes. The reader may see each write as soon as
// it is made, which no serial order explains: knownDifferences lists that.
func (g *generator) watchedWriter() part {
	before := g.read()
	during := g.read()
	after := g.read()
	first := g.write()
	second := g.write()
	steps := []Step{g.ended(before, separate(Begin(g.pool, first, outer(g.pool, during), second)), after)}
	return part{feature: uncommittedRead, steps: steps, references: [][]Step{steps, {before, first, during, second, after}}}
}
