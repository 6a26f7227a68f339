package harness

import (
	"maps"
	"path/filepath"
)

func init() {
	const (
		uncancellable = "a blocking function cannot be cancelled"
		named         = "Flask and Django give every application a name"
		poolless      = "Django has no pool for MariaDB and MySQL: each thread opens a session of its own"
	)
	blocking := Skip{"L9/cancellation*": uncancellable, "cluster/cancellation*": uncancellable, "asyncio/*": uncancellable}
	wsgi := Skip{"H1/max holds without a name*": named, "L2/cancellation*": "WSGI does not tell that the client has left", "FastAPI/*": "another framework"}
	asgi := Skip{"gunicorn/*": "another server", "Django/WSGI*": "each request has a thread of its own"}
	inDependency := Skip{"L7/a callback outside a run runs at once": "an async dependency keeps a local transaction open, which the callback follows"}
	sqlalchemy := Skip{
		"Django/*": "another ORM", "L2/a handled exception*callback": "FastAPI rolls back the session of its dependency, which drops the callback",
		"L1/shared reads: a view that*": "SQLAlchemy runs every read in a local transaction",
	}
	django := Skip{"H1/max holds without a name*": named, "FastAPI/*": "another framework", "SQLAlchemy/*": "another ORM", "asyncio/*": "Django's ORM blocks a thread"}
	django["L1/overlap: snapshot isolation*"] = "Django keeps the connection whose session the case changes, so the second one is refused earlier"
	flask := Skip{"Python/a service without a key*": "WSGI has no start, so its requests fail instead"}
	preparesAll := Skip{"L16/a lost answer*": "psycopg first prepares the text COMMIT, so the relay cuts the connection before the commit"}
	withoutPool := Skip{"H1/a pool of one*": poolless, "H7/holds leave*": poolless, "L3/reads: the session's own level*": poolless, "L5/a later use that gets no connection*": poolless, "L6/the session*": poolless, "SQL/sql_select_limit*": poolless, "L6/a shorter lock timeout*": poolless, "L1/a session at*": poolless}
	skip := func(parts ...Skip) Skip {
		all := Skip{}
		for _, part := range parts {
			maps.Copy(all, part)
		}
		return all
	}
	Languages["python"] = Language{
		Build: buildPython,
		// apps/python/with_sqlalchemy.py names the drivers.
		Variants: []Variant{
			{Name: "sqlalchemy-asyncio+fastapi+httpx", Main: true, On: []Engine{MySQL, Postgres, MariaDB}, Skip: skip(sqlalchemy, asgi, inDependency, Skip{"streams/*": "the results of asyncpg are buffered"})},
			{Name: "django+wsgi+requests", Main: true, On: []Engine{Postgres, Pgbouncer}, Skip: skip(django, wsgi, blocking)},
			{Name: "sqlalchemy+flask+requests", On: []Engine{Postgres, Pgbouncer, MySQL, MariaDB}, Skip: skip(sqlalchemy, wsgi, blocking, flask)},
			{Name: "sqlalchemy-psycopg2+fastapi+httpx2", On: []Engine{Postgres}, Skip: skip(sqlalchemy, asgi, blocking)},
			{Name: "sqlalchemy-asyncio-psycopg+fastapi+httpx2", On: []Engine{Postgres, MariaDB}, Skip: skip(sqlalchemy, asgi, inDependency, preparesAll)},
			{Name: "django-asyncio+asgi+httpx", On: []Engine{Postgres}, Skip: skip(django, asgi, Skip{"Django/on_commit keeps*": "the steps of this variant need the event loop"})},
			{Name: "django+asgi+httpx", On: []Engine{MySQL, MariaDB}, Skip: skip(django, asgi, blocking, withoutPool)},
		},
	}
}

// buildPython builds the wheel and installs it in dir. The frameworks are those that the library's Makefile has pinned.
func buildPython(dir string) ([]string, error) {
	const library, uv = "sdk/python", ".venv/bin/uv"
	dist, packages := filepath.Join(dir, "dist"), filepath.Join(dir, "packages")
	for _, command := range [][]string{
		{"make", ".venv/installed"},
		{uv, "build", "--wheel", "--python", ".venv", "--out-dir", dist},
		{uv, "pip", "install", "--python", ".venv", "--target", packages, "--no-index", "--no-cache", "--find-links", dist, "concordat-tx"},
	} {
		if err := Command(library, command[0], command[1:]...); err != nil {
			return nil, err
		}
	}
	// Without cached bytecode, each start of the application would compile the frameworks.
	return []string{
		"/usr/bin/env", "PYTHONDONTWRITEBYTECODE=", "PYTHONPATH=" + packages,
		filepath.Join(Root(), library, ".venv/bin/python"), filepath.Join(Root(), "test/sdk/apps/python/main.py"),
	}, nil
}
