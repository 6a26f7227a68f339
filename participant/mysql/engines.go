package mysql

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// A write to a table whose engine is not transactional, such as MyISAM, silently survives a rollback. The server
// reports that only afterwards. So a branch refuses a statement that names such a table, or something that uses one.

// unsafeObjects are those tables, and the views, tables with triggers, and routines that use them. Each has a sentence
// that names the table and its engine.
type unsafeObjects struct {
	tables, routines map[name]string
	database         string // that of a branch's session
}

// reachedBy returns the sentence for an unsafe object among these references, or "".
func (u *unsafeObjects) reachedBy(r references) string {
	if r.inexact {
		return u.namedInAnyDatabase(r.words)
	}

	for _, table := range r.tables {
		if problem := u.tables[table]; problem != "" {
			return problem
		}
	}
	for _, word := range r.words {
		if problem := u.routines[word]; problem != "" {
			return problem
		}
	}
	return ""
}

func (u *unsafeObjects) namedInAnyDatabase(words []name) string {
	named := map[string]bool{}
	for _, word := range words {
		named[word.object] = true
	}

	for _, objects := range []map[name]string{u.tables, u.routines} {
		for unsafe, problem := range objects {
			if named[unsafe.object] {
				return problem
			}
		}
	}
	return ""
}

// usedBy applies reachedBy to a statement of a branch.
func (u *unsafeObjects) usedBy(statement string) string {
	if len(u.tables) == 0 { // as on most servers
		return ""
	}
	return u.reachedBy(findReferences(statement, u.database))
}

// unsafeObjectsAge is how long an unsafeCache is valid.
const unsafeObjectsAge = 10 * time.Second

type unsafeCache struct {
	objects atomic.Pointer[unsafeObjects] // set by the first branch
	mu      sync.Mutex                    // guards read, and is held during a reload
	read    time.Time
}

// refreshUnsafeObjects reloads the list if it has expired. Other branches use the old list meanwhile, if there is one.
// It uses s, which is in the journal's role and in no transaction, because opening another connection could use up the
// branch's budget.
func (m *manager) refreshUnsafeObjects(ctx context.Context, s *session) error {
	cache := &m.unsafe
	now := time.Now()
	if cache.objects.Load() == nil {
		cache.mu.Lock()
	} else if !cache.mu.TryLock() {
		return nil
	}
	defer cache.mu.Unlock()
	if now.Sub(cache.read) < unsafeObjectsAge {
		return nil
	}

	if err := s.useWorkRoles(ctx); err != nil { // the server lists only what a session has privileges for
		return err
	}
	objects, err := readUnsafeObjects(ctx, s.conn, m.server.MariaDB)
	if err != nil {
		return err
	}
	cache.objects.Store(objects)
	cache.read = now
	return execOn(ctx, s.conn, "SET ROLE "+m.server.Role())
}

const (
	selectUnsafeTables = "SELECT table_schema, table_name, engine, COALESCE(DATABASE(), '') FROM information_schema.tables" +
		" WHERE table_type = 'BASE TABLE' AND engine NOT IN (SELECT engine FROM information_schema.engines WHERE transactions = 'YES' AND xa = 'YES')" +
		" AND table_schema NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')"

	// A trigger's body is attributed to its table.
	selectBodies = "SELECT table_schema, table_name, view_definition, 'view' FROM information_schema.views WHERE table_schema NOT IN ('mysql', 'sys')" +
		" UNION ALL SELECT event_object_schema, event_object_table, action_statement, 'trigger' FROM information_schema.triggers" +
		" UNION ALL SELECT routine_schema, routine_name, COALESCE(routine_definition, ''), 'routine' FROM information_schema.routines WHERE routine_schema NOT IN ('mysql', 'sys')"
)

func readUnsafeObjects(ctx context.Context, db querier, isMariaDB bool) (*unsafeObjects, error) {
	u := &unsafeObjects{tables: map[name]string{}, routines: map[name]string{}}

	var database, object, engine, current string
	err := each(ctx, db, selectUnsafeTables, []any{&database, &object, &engine, &current}, func() error {
		u.tables[lowerName(database, object)] = "table " + database + "." + object + " has the engine " + engine
		u.database = strings.ToLower(current)
		return nil
	})
	if err != nil || len(u.tables) == 0 {
		return u, err
	}

	type definition struct {
		name name
		kind map[name]string // u.tables or u.routines
		uses references
	}
	var definitions []definition
	var body, source string
	err = each(ctx, db, selectBodies, []any{&database, &object, &body, &source}, func() error {
		d := definition{lowerName(database, object), u.tables, findReferences(body, strings.ToLower(database))}
		// MySQL shows triggers and routines without their escapes: 'it''s' becomes 'it's'. So the end of a string is unknown.
		if !isMariaDB && source != "view" && strings.ContainsAny(body, "'\"`") {
			d.uses = allWords(body)
		}
		if source == "routine" {
			d.kind = u.routines
		}
		definitions = append(definitions, d)
		return nil
	})

	// An object that uses an unsafe one is unsafe too.
	for grown := true; grown; {
		grown = false
		for _, d := range definitions {
			if problem := u.reachedBy(d.uses); problem != "" && d.kind[d.name] == "" {
				d.kind[d.name] = problem
				grown = true
			}
		}
	}
	return u, err
}

func lowerName(database, object string) name {
	return name{strings.ToLower(database), strings.ToLower(object)}
}
