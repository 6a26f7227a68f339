package sdk

import (
	"fmt"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// mixedHandler returns a handler that combines several open connections and less common SQL with the features of its
// variant's framework. Its result is that of the same script without a global transaction.
func (g *generator) mixedHandler() (parts []part) {
	g.mixed = true
	single := func(next func() Step) func() part {
		return func() part { return part{steps: []Step{next(), g.settings()}} }
	}
	kinds := []func() part{single(g.statement), single(g.transaction), g.readOnlyTransaction, g.sessionSetting, g.generatedIDs}
	if !g.Engine.IsPostgres() {
		kinds = append(kinds, g.diagnostics)
	}
	if !g.c.InService { // a service runs its callbacks at some time after the commit
		kinds = append(kinds, g.commitCallbacks)
	}
	if g.usesSpring() {
		kinds = append(kinds, g.propagation, g.propagation)
	}
	if g.uses("sqlalchemy") {
		kinds = append(kinds, single(g.ormSession))
	}
	if g.uses("jpa") {
		kinds = append(kinds, single(g.persistenceContext))
	}

	for range 2 + g.IntN(3) {
		parts = append(parts, oneOf(g, kinds...)())
	}
	return parts
}

func (g *generator) uses(framework string) bool { return strings.Contains(g.Variant, framework) }
func (g *generator) usesSpring() bool           { return g.uses("jdbctemplate") || g.uses("jpa") }

// In these statements, {row} is an existing account, {absent} one that may not exist, and {n} a number. Any may fail.
var (
	uncommonEverywhere = []string{
		"DELETE FROM accounts WHERE id = {absent}",
		"INSERT INTO accounts VALUES ({absent}, {n}), ({row}, 0)",
		"UPDATE accounts SET balance = NULL WHERE id = {row}",
		"/* COMMIT; */ UPDATE accounts SET balance = balance + length('a;ROLLBACK') WHERE id = {row} -- SET x",
		"UPDAT accounts",
		"SELECT balance FROM accounts WHERE id = {row} FOR UPDATE NOWAIT",
		"SELECT (SELECT balance FROM accounts WHERE id BETWEEN {row} AND {absent})",
	}
	uncommonInPostgres = []string{
		"INSERT INTO accounts VALUES ({absent}, {n}) ON CONFLICT (id) DO UPDATE SET balance = accounts.balance + {n}",
		"WITH changed AS (UPDATE accounts SET balance = balance + {n} WHERE id = {row} RETURNING balance) SELECT balance FROM changed",
		"DO 'BEGIN UPDATE accounts SET balance = balance + {n} WHERE id = {row}; END'",
		"DO 'BEGIN SET LOCAL app.tenant = tenant{n}; END'",
		"SET LOCAL app.tenant TO DEFAULT",
		"SET LOCAL TIME ZONE 'nowhere'",
		"SET LOCAL statement_timeout = 20{n}00",
		"SELECT CAST(pg_try_advisory_xact_lock({absent}) AS text)",
	}
	uncommonInInnoDB = []string{
		"INSERT INTO accounts VALUES ({absent}, {n}) ON DUPLICATE KEY UPDATE balance = balance + {n}",
		"INSERT IGNORE INTO accounts VALUES ({row}, 0), ({absent}, {n})",
		"REPLACE INTO accounts VALUES ({absent}, {n})",
		"DO credit({row}, {n})",
		"SELECT balance FROM accounts WHERE id = {row} LOCK IN SHARE MODE",
	}
)

func (g *generator) uncommonStatement() Step {
	own := uncommonInInnoDB
	if g.Engine.IsPostgres() {
		own = uncommonInPostgres
	}
	values := strings.NewReplacer("{row}", fmt.Sprint(g.anyRow()), "{absent}", fmt.Sprint(g.firstID+absentRow), "{n}", fmt.Sprint(g.amount()))
	sql := values.Replace(oneOf(g, oneOf(g, uncommonEverywhere, own, own)...))

	if strings.HasPrefix(sql, "SELECT") || strings.HasPrefix(sql, "WITH") {
		return Try(Query(g.pool, sql))
	}
	return Try(Exec(g.pool, sql))
}

func (g *generator) readOnlyTransaction() part {
	transaction, settings := g.ended(g.some(g.read)...), g.settings()
	p := part{steps: []Step{transaction.With("read_only", true), settings}}

	// With these ORMs, the application sends SET TRANSACTION after BEGIN, which MariaDB and MySQL reject.
	if !g.Engine.IsPostgres() && (g.uses("sequelize") || g.uses("typeorm")) {
		p.feature = lateAccessMode
		p.references = [][]Step{{transaction, settings}}
	}
	return p
}

// What a session remembers

func (g *generator) sessionSetting() part {
	p := part{steps: []Step{g.connection(), g.settings()}}
	if g.uses("django") { // its connection is still open when a later part takes a second one
		p.feature = openSetting
	}
	return p
}

func (g *generator) insertSerial() Step {
	return Exec(g.pool, fmt.Sprintf("INSERT INTO %s (n) VALUES (%d)", g.serials, g.amount()))
}

// generatedIDs inserts a row and finds it by its id, while a second connection may read or do the same.
func (g *generator) generatedIDs() (p part) {
	insertAndFind := func(between ...Step) []Step {
		find := g.labelled("n", fmt.Sprintf(" FROM %s WHERE id = %s", g.serials, selectLastID(g.Target, g.serials)))
		return append(append([]Step{essential(g.insertSerial())}, between...), find)
	}
	own := func() Step { return oneOf(g, g.read(), g.update(), g.insertSerial()) }
	if g.oneIn(3) {
		return part{steps: []Step{g.ended(insertAndFind(oneOf(g, own(), g.ended(own())))...)}}
	}

	between := g.some(func() Step {
		if !g.oneIn(6) {
			return oneOf(g, own(), OnConnection(g.pool, g.read()))
		}
		if g.oneIn(2) {
			p.feature = lostID
			return OnConnection(g.pool, insertAndFind()...)
		}
		if g.Engine.IsPostgres() { // a trigger could advance the sequence
			p.feature = lostID
		}
		return OnConnection(g.pool, g.update())
	})
	p.steps = []Step{OnConnection(g.pool, insertAndFind(between...)...)}
	return p
}

// diagnostics asks MariaDB or MySQL about the previous statement.
func (g *generator) diagnostics() part {
	statement, question := essential(firstOfThree(g.pool)), foundRows(g.pool)
	if g.oneIn(5) {
		return part{feature: lostDiagnostics, steps: []Step{OnConnection(g.pool, statement, OnConnection(g.pool, g.read()), question)}}
	}

	if g.oneIn(2) {
		statement, question = essential(g.update()), rowCount(g.pool)
	}
	if autocommits(g.Target) && g.oneIn(2) {
		return part{steps: []Step{OnConnection(g.pool, statement, question)}}
	}
	return part{steps: []Step{g.ended(g.read(), statement, question)}}
}

// Frameworks

// commitCallbacks registers a callback in a local transaction or a savepoint, either of which may roll back. Without a
// framework that has such callbacks, it registers one after the transaction, as the manual demands.
func (g *generator) commitCallbacks() part {
	n := g.amount()
	callback := AfterCommit(g.c.Ask(func(int, Report) []Step {
		g.callbacks <- n
		return nil
	}))
	if !g.usesSpring() && !g.uses("django") && !g.uses("sqlalchemy") {
		return part{steps: []Step{Try(g.ended(g.write()), callback)}}
	}

	hook := callback.With("framework", true)
	if g.oneIn(2) {
		return part{steps: []Step{g.mayFail(g.mayFail(g.write()), hook)}}
	}

	p := part{steps: []Step{g.mayFail(g.write(), g.mayFail(g.write(), hook))}}
	if g.uses("sqlalchemy") {
		p.feature = savepointListener
		p.earlyCallback = n
	}
	return p
}

// propagation nests Spring's transactions with any modes. They only insert, so a suspended one blocks no other.
func (g *generator) propagation() (p part) {
	var nest func(depth int) Step
	nest = func(depth int) Step {
		mode := oneOf(g, "REQUIRED", "REQUIRED", "REQUIRED", "NESTED", "NESTED", "SUPPORTS", "MANDATORY", "NEVER")
		if g.oneIn(8) {
			mode = oneOf(g, "REQUIRES_NEW", "NOT_SUPPORTED")
			p.feature = suspension
		}

		steps := g.some(func() Step {
			if depth > 0 && g.oneIn(2) {
				return nest(depth - 1)
			}
			return oneOf(g, g.insertSerial(), g.insertSerial(), g.read())
		})
		if g.oneIn(5) {
			steps = append(steps, Fail(500))
		}
		return Try(Op("propagation", steps...).With("db", g.pool).With("mode", mode).With("end", oneOf(g, "commit", "commit", "rollback")))
	}

	step := nest(2)
	p.steps = []Step{step}
	return p
}

// ormSession changes objects in one session of SQLAlchemy, which flushes, commits and rolls back at any point.
func (g *generator) ormSession() Step {
	change := func() Step {
		return Add(g.pool, g.anyRow(), g.amount()).With("op", "change").With("then", oneOf(g, "flush", "commit", "rollback", ""))
	}
	next := func() Step { return oneOf(g, change(), change(), Read(g.pool, g.anyRow()), g.mayFail(g.write())) }
	return Op("shared", append(g.some(next), g.some(next)...)...).With("end", oneOf(g, "commit", "rollback", "close"))
}

// persistenceContext loads and changes an entity, which open-in-view keeps across the request's transactions.
func (g *generator) persistenceContext() Step {
	row := g.firstID + simpleRow
	next := func() Step {
		return oneOf(g, Op("load").With("row", row), Op("increment").With("row", row), Read(g.pool, row))
	}
	return Try(next(), g.mayFail(g.some(next)...), next())
}
