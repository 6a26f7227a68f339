package dbserver

import (
	"context"
	"regexp"

	"github.com/jackc/pgx/v5"
)

// ShadowPath is the search path on which the shadows of ShadowCatalog hide the catalog.
const ShadowPath = "shadow, pg_catalog, public"

// ShadowError matches the error of a statement that has resolved a name to a shadow. Newer servers word that of a
// table differently.
var ShadowError = regexp.MustCompile(`.*(is a procedure|is only a shell|is a composite type|cannot open relation).*`)

// sqlShadow writes to the catalog directly, because CREATE cannot repeat signatures such as concat(VARIADIC "any").
// The server refuses each kind of shadow while it parses a statement: a procedure in the place of a function, an
// operator or a type that is declared but not defined, and a composite type in the place of a table.
const sqlShadow = `CREATE SCHEMA shadow; GRANT USAGE ON SCHEMA shadow TO PUBLIC;

CREATE TEMP TABLE functions AS SELECT * FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace;
UPDATE functions SET oid = oid::int + 1000000000, pronamespace = 'shadow'::regnamespace, prokind = 'p';
INSERT INTO pg_proc SELECT * FROM functions;

CREATE TEMP TABLE operators AS SELECT * FROM pg_operator WHERE oprnamespace = 'pg_catalog'::regnamespace;
UPDATE operators SET oid = oid::int + 1000000000, oprnamespace = 'shadow'::regnamespace, oprcode = 0;
INSERT INTO pg_operator SELECT * FROM operators;

DO $$ DECLARE found record; BEGIN
	FOR found IN SELECT typname, typrelid FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace AND NOT starts_with(typname, '_') LOOP
		EXECUTE format('CREATE TYPE shadow.%I %s', found.typname, CASE WHEN found.typrelid <> 0 THEN 'AS ()' END);
	END LOOP;
END $$`

// ShadowCatalog gives every function, operator, type and table of pg_catalog a namesake in the schema shadow, as a
// hostile role could. With ShadowPath, a statement then fails with ShadowError if it looks up any name on the search path.
func (p *Postgres) ShadowCatalog(ctx context.Context, database string) error {
	conn, err := pgx.Connect(ctx, p.AdminDSN(database))
	if err != nil {
		return err
	}
	defer conn.Close(ctx)

	_, err = conn.Exec(ctx, sqlShadow)
	return err
}
