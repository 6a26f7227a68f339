package sdk

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/history"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// A readStyle is how the reads of a transaction end.
type readStyle string

const (
	readPlain      readStyle = "with plain reads"
	readRolledBack readStyle = "with a read whose local transaction rolls back"
	readNotFound   readStyle = "after a read that answers 404"
	// A service in front of the reader answers 404, and the reader has also written. A library must refuse to go on.
	readBehindAFailure readStyle = "after a 404 whose call has written"
)

// Other traits of a transaction.
const (
	withHold        = "with a hold"
	withoutHold     = "without a hold"
	throughAService = "through a second service"
	onlyReading     = "without a write"
)

// listKind is a kind of transaction.
type listKind struct {
	reads readStyle
	hold  bool
}

// listMix describes a workload.
type listMix struct {
	kinds []listKind // to choose from
	lists int        // in use at a time in each database; fewer mean more contention

	// withoutOption does not ask for a serializable transaction, but uses only routes with the level SERIALIZABLE.
	withoutOption bool
}

// fewLists gives so much contention that a bug shows within a few hundred commits.
const fewLists = 4

var (
	usualMix = listMix{lists: 16, kinds: slices.Concat(
		slices.Repeat([]listKind{{readPlain, false}, {readPlain, false}, {readPlain, true}, {readRolledBack, false}, {readRolledBack, true}, {readNotFound, true}}, 6),
		[]listKind{{readNotFound, false}, {readBehindAFailure, true}}, // a library refuses these two
	)}
	withoutTheOption = listMix{lists: fewLists, kinds: []listKind{{readPlain, false}, {readPlain, true}}, withoutOption: true}
)

// onlyKind returns the mix for a seeded bug that needs this kind of transaction.
func onlyKind(reads readStyle, hold bool) listMix {
	return listMix{lists: fewLists, kinds: []listKind{{reads, hold}}}
}

// The even ids below 2 × fillers are rows that nobody reads. They make PostgreSQL use the index, and spread the lists over
// its pages and over InnoDB's gaps. A list has no row before its first append, so reads also find nothing.
const (
	fillers        = 5003 // a prime
	appendsPerList = 16
)

// listPlanner makes random transactions on a table of lists. It is safe for concurrent use.
type listPlanner struct {
	listMix
	table string

	mu      sync.Mutex
	current map[*Database][]*listRow
	all     []*listRow
	values  int64
}

type listRow struct {
	db      *Database
	id      int
	appends int // that were planned
}

func (l *listRow) key() string { return fmt.Sprint(l.db.Participants[0], "/", l.id) }

func newListPlanner(t *testing.T, databases []*Database, mix listMix) *listPlanner {
	p := &listPlanner{listMix: mix, table: Unique("lists"), current: map[*Database][]*listRow{}}

	rows := make([]string, fillers)
	for i := range rows {
		rows[i] = fmt.Sprintf("(%d, '')", 2*i)
	}
	for _, d := range databases {
		d.Define(t, "CREATE TABLE "+p.table+" (id int PRIMARY KEY, items varchar(400) NOT NULL)", "INSERT INTO "+p.table+" VALUES "+strings.Join(rows, ","))
		if d.Server.Engine == Postgres {
			d.Do(t, "ANALYZE "+p.table)
		}
		for range mix.lists {
			p.current[d] = append(p.current[d], p.newList(d))
		}
	}
	return p
}

func (p *listPlanner) newList(d *Database) *listRow {
	n := len(p.all)
	gap := n/fillers*fillers + n*1009%fillers
	p.all = append(p.all, &listRow{db: d, id: 2*gap + 1})
	return p.all[n]
}

// readAll returns what all lists contain now.
func (p *listPlanner) readAll(t *testing.T) (ops []history.Op) {
	found := map[string]string{}
	for d := range p.current {
		for _, row := range d.Column(t, "SELECT CONCAT(id, '=', items) FROM "+p.table+" WHERE items <> ''") {
			id, items, _ := strings.Cut(row, "=")
			found[d.Participants[0]+"/"+id] = items
		}
	}
	for _, l := range p.all {
		ops = append(ops, history.Op{Key: l.key(), List: parseList(found[l.key()])})
	}
	return ops
}

// listPlan is one transaction.
type listPlan struct {
	listKind
	caller      *listProcess
	ops         []history.Op
	traits      []string
	transaction Step
}

func (p *listPlan) String() string { return strings.Join(p.traits, ", ") }

// opsWith returns the appends, and the reads whose results the last run has yielded.
func (p *listPlan) opsWith(results []string) (ops []history.Op) {
	read := map[string]string{}
	for _, result := range results {
		if result == "true" { // a run begins
			clear(read)
		} else if key, items, isRead := strings.Cut(result, "="); isRead {
			read[key] = items
		}
	}

	for _, op := range p.ops {
		if items, answered := read[op.Key]; op.Append {
			ops = append(ops, op)
		} else if answered {
			ops = append(ops, history.Op{Key: op.Key, List: parseList(items)})
		}
	}
	return ops
}

// visit is how a transaction reaches one database. Only one party may use it.
type visit struct {
	owner    *listProcess
	pool     string
	byCaller bool
	through  *listProcess // a service in between, or nil
}

// listStep is an operation in a database.
type listStep struct {
	*visit
	step Step
	op   history.Op
}

// plan returns a transaction on two databases of these processes, of which there must be two or more.
func (p *listPlanner) plan(up []*listProcess) *listPlan {
	plan := &listPlan{listKind: pick(p.kinds), caller: pick(up)}
	traits := map[string]bool{"by a caller in " + plan.caller.language: true, withHold: plan.hold, withoutHold: !plan.hold, onlyReading: true}

	var steps []listStep
	for _, v := range p.chooseVisits(plan, up) {
		steps = append(steps, p.chooseSteps(v)...)
		traits["at "+v.owner.databases[v.pool].Participants[0]] = true
		traits["by a service in "+v.owner.language] = traits["by a service in "+v.owner.language] || !v.byCaller
		traits[throughAService] = traits[throughAService] || v.through != nil
	}
	for _, s := range steps {
		plan.ops = append(plan.ops, s.op)
		traits[onlyReading] = traits[onlyReading] && !s.op.Append
		traits[string(plan.reads)] = traits[string(plan.reads)] || !s.op.Append && !s.byCaller
	}

	maps.DeleteFunc(traits, func(_ string, has bool) bool { return !has })
	plan.traits = slices.Sorted(maps.Keys(traits))

	// The step "active" marks the start of each run among the results. A killed caller keeps its locks until the timeout.
	script := append([]Step{Op("active")}, p.script(plan, steps)...)
	plan.transaction = Retrying(script...).With("name", "lists").With("hold", plan.hold).With("timeout", 5*time.Second).With("deadline", 15*time.Second)
	if !p.withoutOption {
		plan.transaction = plan.transaction.With("isolation", "serializable")
	} else { // waits would make the cycles rare
		plan.transaction = plan.transaction.With("no_read_waits", true)
	}
	return plan
}

func (p *listPlanner) chooseVisits(plan *listPlan, up []*listProcess) (visits []*visit) {
	used := map[*Database]bool{}
	for len(visits) < 2 {
		v := &visit{owner: pick(up), pool: pick([]string{"a", "b"})}
		d := v.owner.databases[v.pool]
		if used[d] {
			continue
		}
		used[d] = true

		v.byCaller = v.owner == plan.caller && !p.withoutOption && plan.reads != readBehindAFailure
		if needsTwoServices := plan.reads == readBehindAFailure || oneIn(8); needsTwoServices && !v.byCaller {
			v.through = pick(slices.DeleteFunc(slices.Clone(up), func(other *listProcess) bool { return other == v.owner }))
		}
		visits = append(visits, v)
	}
	return visits
}

// chooseSteps returns a read, an append, or a read and then an append, which may be to the same list.
func (p *listPlanner) chooseSteps(v *visit) (steps []listStep) {
	p.mu.Lock()
	defer p.mu.Unlock()

	d := v.owner.databases[v.pool]
	slot := func() int { return min(seed.Rand.IntN(p.lists), seed.Rand.IntN(p.lists)) } // the first lists are the busiest
	choice := seed.Rand.IntN(5)

	if reads := choice <= 2; reads {
		l := p.current[d][slot()]
		query := fmt.Sprintf("SELECT CONCAT('%s=', COALESCE(MAX(items), '')) FROM %s WHERE id = %d", l.key(), p.table, l.id)
		steps = append(steps, listStep{v, Query(v.pool, query), history.Op{Key: l.key()}})
	}

	if appends := choice >= 2; appends {
		i := slot()
		l := p.current[d][i]
		if l.appends++; l.appends == appendsPerList {
			p.current[d][i] = p.newList(d)
		}

		p.values++
		onConflict := "ON DUPLICATE KEY UPDATE"
		if d.Server.Engine == Postgres {
			onConflict = "ON CONFLICT (id) DO UPDATE SET"
		}
		upsert := fmt.Sprintf("INSERT INTO %[1]s VALUES (%[2]d, '%[3]d') %[4]s items = CONCAT(%[1]s.items, ' %[3]d')", p.table, l.id, p.values, onConflict)
		steps = append(steps, listStep{v, Exec(v.pool, upsert), history.Op{Key: l.key(), Append: true, Value: p.values}})
	}
	return steps
}

// script returns the steps of the caller. With a hold, each operation is a call of its own, and otherwise each visit is.
func (p *listPlanner) script(plan *listPlan, steps []listStep) (script []Step) {
	const route = "/serializable"
	reach := func(v *visit, work ...Step) []Step {
		if v.byCaller {
			return work
		}
		if work = []Step{Call(v.owner.URL+route, work...)}; v.through != nil {
			work = []Step{Call(v.through.URL+route, work...)}
		}
		return work
	}

	var pending []Step // of one call
	for i, s := range steps {
		switch isServedRead := !s.op.Append && !s.byCaller; {
		case isServedRead && plan.reads == readNotFound:
			script = append(script, Try(reach(s.visit, s.step, Fail(404))...))
		case isServedRead && plan.reads == readBehindAFailure:
			write := Exec(s.pool, fmt.Sprintf("UPDATE %s SET items = '' WHERE id = %d", p.table, 2*seed.Rand.IntN(fillers)))
			script = append(script, Try(Call(s.through.URL+route, Call(s.owner.URL+route, s.step, write), Fail(404))))
		case !s.op.Append && plan.reads == readRolledBack:
			pending = append(pending, rolledBack(s.pool, s.step))
		default:
			pending = append(pending, s.step)
		}

		if endsCall := plan.hold || i == len(steps)-1 || steps[i+1].visit != s.visit; endsCall && len(pending) > 0 {
			script = append(script, reach(s.visit, pending...)...)
			pending = nil
		}
	}
	return script
}
