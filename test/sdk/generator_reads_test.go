package sdk

import (
	"fmt"
	"slices"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// In PostgreSQL, consecutive plain reads share a savepoint. If one of them fails, the
// rollback undoes whatever else the library has let into that savepoint. So these parts come first in a handler: they
// do something that a rollback would undo, catch a failing read, and look whether it is still there.

// laneViews are views whose query looks like a plain read.
type laneViews struct {
	credit string // adds to the lane's first row
	logIn  string // sets app.login, whose scope only the database of -listing declares
}

func (l *lane) defineViews(t testing.TB) {
	l.views = laneViews{credit: Unique("public.crediting"), logIn: Unique("public.logging_in")}
	l.db.Define(t,
		fmt.Sprintf("CREATE VIEW %s AS SELECT credit(%d, 7) AS done", l.views.credit, l.firstID+firstRow),
		fmt.Sprintf("CREATE VIEW %s AS SELECT set_config('app.login', 'alice', true) AS done", l.views.logIn))
}

// heldHandler returns a handler that is spread over several calls of a hold.
func (g *generator) heldHandler() []part {
	g.held = true
	parts := []part{{steps: append(g.reads(), nextCall)}, g.sharedReads()}

	for range 1 + g.IntN(2) {
		next := oneOf(g, g.statement, g.connection, g.transaction)
		parts = append(parts, part{steps: slices.Concat(g.mayEndCall(), []Step{next(), g.settings()})})
	}
	if g.oneIn(6) {
		parts = append(parts, part{steps: []Step{oneOf(g, Fail(409), g.failure())}})
	}
	return parts
}

// sharedReads returns one of the parts below. They take turns, so that a short run has them all.
func (g *generator) sharedReads() part {
	// In a sequential handler, the kinds that may be refused do not meet those of refusable, which they would hide.
	kinds := []func() part{
		g.afterReads, g.afterSetting, g.afterAdvisoryLock, g.afterViewWrite, g.afterCursor, g.afterLocalCommit, g.viewSetting, g.afterFunctionWrite,
	}
	p := kinds[g.number%len(kinds)]()
	p.steps = append(g.reads(), p.steps...)
	return p
}

// reads returns up to three plain reads.
func (g *generator) reads() (steps []Step) {
	for range g.IntN(4) {
		steps = append(steps, g.read())
	}
	return steps
}

// caughtRead returns plain reads, of which the last one fails: when it is parsed, or when it runs.
func (g *generator) caughtRead() []Step {
	division := g.labelled("1 / (balance - balance)", fmt.Sprintf(" FROM public.accounts WHERE id = %d", g.anyRow()))
	return append(g.reads(), Try(oneOf(g, Query(g.pool, "SELECT nothing"), division)))
}

// mayEndCall returns nothing, or in a held handler perhaps the end of a call.
func (g *generator) mayEndCall() []Step {
	if g.held && g.oneIn(2) {
		return []Step{nextCall}
	}
	return nil
}

func (g *generator) throughView(view string) Step { return Query(g.pool, "SELECT done FROM "+view) }

// inSession catches a failing read between first and last, all on one connection.
func (g *generator) inSession(first Step, last ...Step) part {
	return part{steps: []Step{essential(OnConnection(g.pool, slices.Concat(g.reads(), []Step{first}, g.caughtRead(), last)...))}}
}

// afterWrite catches a failing read after a write that the handler believes committed.
func (g *generator) afterWrite(write ...Step) part {
	return part{steps: slices.Concat(write, g.reads(), g.mayEndCall(), g.caughtRead())}
}

func (g *generator) afterReads() part {
	return part{steps: slices.Concat(g.caughtRead(), g.mayEndCall(), g.caughtRead(), g.reads())}
}

func (g *generator) afterSetting() part {
	if g.functions.customer != nil && g.oneIn(3) {
		return g.inSession(g.call(g.functions.customer, g.tenant()), g.settings(), g.call(g.functions.customer, ""))
	}
	set := oneOf(g, g.setTenant(g.tenant()), Query(g.pool, "SELECT set_config('app.tenant', '"+g.tenant()+"', false)"))
	return g.inSession(set, g.settings(), g.setTenant(""))
}

// afterAdvisoryLock fails if its lock has ended before the global commit. Without a global transaction it ends at once,
// so no result of the handler itself could show that.
func (g *generator) afterAdvisoryLock() part {
	key := fmt.Sprint(g.firstID + firstRow)
	call := func(function string) Step { return advisory(function, key).With("db", g.pool) }

	stillTaken := g.c.Ask(func(int, Report) []Step {
		if g.inGlobal.Load() && !advisoryLockIsTaken(g.c, g.db, key) {
			return []Step{Fail(500)}
		}
		return nil
	})
	if g.oneIn(3) {
		return g.inSession(call("lock"), call("unlock"), stillTaken)
	}
	return g.inSession(call("xact_lock"), stillTaken)
}

func (g *generator) afterCursor() part {
	cursor := fmt.Sprint("cursor", g.firstID)
	declare := Exec(g.pool, "DECLARE "+cursor+" CURSOR WITH HOLD FOR SELECT 'fetched'")
	return g.inSession(declare, Query(g.pool, "FETCH 1 FROM "+cursor), Exec(g.pool, "CLOSE "+cursor))
}

func (g *generator) afterLocalCommit() part {
	view := g.throughView(g.views.credit) // only the local transaction sets it apart from the reads around it
	return g.afterWrite(Begin(g.pool, oneOf(g, view, view, g.write())))
}

func (g *generator) afterFunctionWrite() part { return g.afterWrite(g.writingFunction()) }

func (g *generator) afterViewWrite() part {
	view := g.throughView(g.views.credit)
	if g.oneIn(3) { // the settings are no plain read, so they end the view's savepoint
		return g.afterWrite(view, g.settings())
	}

	// After a write, the library needs a baseline to detect that of the view.
	p := g.afterWrite(oneOf(g, []Step{view}, []Step{Begin(g.pool, g.write()), g.read(), g.read(), view})...)
	if inOneCall := !slices.ContainsFunc(p.steps, isNextCall); inOneCall {
		p.feature = viewWrite
	}
	return p
}

// viewSetting changes a setting through a view, between other plain reads or alone.
func (g *generator) viewSetting() part {
	if g.functions.logIn == nil {
		return g.afterReads()
	}

	view := g.throughView(g.views.logIn)
	if g.oneIn(3) {
		return part{steps: []Step{g.settings(), view, g.settings()}}
	}
	among := oneOf(g, []Step{g.read(), view}, []Step{view, visibleDocuments(g.pool)}, append([]Step{view}, g.caughtRead()...))
	return part{steps: append(among, g.settings())}
}
