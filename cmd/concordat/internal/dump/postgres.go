package dump

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/dsn"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// postgres exports a snapshot during the pause. pg_dump starts afterwards, and adopts it.
type postgres struct {
	conn     *pgx.Conn
	pgDump   *program
	dsn      string // without its password
	snapshot string
}

func connectPostgres(ctx context.Context, db Database, j *job) error {
	if hasKeyPassword(db.Postgres) {
		return errors.New("the DSN contains sslpassword, which every user of this machine could read in the command line of pg_dump: " +
			"move it to a connection service file (~/.pg_service.conf), and name that service in the DSN")
	}
	pool, err := pgschema.ParseDSN(db.Postgres)
	if err != nil {
		return err
	}
	config := pool.ConnConfig
	config.Password = cmp.Or(db.Password, config.Password)
	config.DefaultQueryExecMode = pgx.QueryExecModeExec

	p := &postgres{dsn: withoutPassword(db.Postgres)}
	if p.pgDump, j.Program, err = newProgram(ctx, "pg_dump", j.output, environment(config)); err != nil {
		return err
	}
	if p.conn, err = pgschema.Dial(ctx, config); err != nil {
		return err
	}
	if j.instance, err = pgschema.Identify(ctx, p.conn); err != nil {
		return errors.Join(fmt.Errorf("identify the server, which must host the participant's database: %w", err), p.conn.Close(ctx))
	}
	j.source = p
	return nil
}

// environment has the password, because every user of the machine can read a command line. It also keeps pg_dump from
// connecting with less protection than the driver, which ignores PGHOSTADDR, and takes sslrootcert=system for
// sslmode=verify-full as libpq does only since version 16.
func environment(config *pgx.ConnConfig) []string {
	variables := []string{"PGPASSWORD=" + config.Password, "PGHOSTADDR="}
	if config.TLSConfig != nil && !config.TLSConfig.InsecureSkipVerify {
		variables = append(variables, "PGSSLMODE=verify-full")
	}
	return variables
}

func (p *postgres) openSnapshot(wait context.Context) error {
	// The transaction must last until pg_dump has adopted its snapshot, whatever the server's timeouts are.
	begin := "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL idle_in_transaction_session_timeout = 0; " +
		pgschema.LocalSafePath + "; " + pgschema.LocalNoTransactionTimeout(p.conn)
	if _, err := p.conn.Exec(wait, begin); err != nil {
		return err
	}
	return p.conn.QueryRow(wait, "SELECT pg_catalog.pg_export_snapshot()").Scan(&p.snapshot)
}

// finish leaves out Concordat's schema. So a restored copy has no identity, and no agent mistakes it for the original.
func (p *postgres) finish() error {
	args := []string{"--format=custom", "--no-password", "--exclude-schema=concordat", "--snapshot=" + p.snapshot, "--dbname=" + p.dsn}
	if err := p.pgDump.start(args, func(string) bool { return false }); err != nil {
		return err
	}
	return p.pgDump.wait()
}

func (p *postgres) close() {
	_ = p.pgDump.wait()
	_ = p.conn.Close(context.Background()) // the transaction has only read
}

var (
	urlPassword = regexp.MustCompile(`^(postgres(?:ql)?://[^:@/]*):[^@/]*@`)
	// keyAndValue matches one setting of a DSN that is not a URL.
	keyAndValue = regexp.MustCompile(`(?s)\w+\s*=\s*(?:'(?:\\.|[^'\\])*'|(?:\\.|\S)*)`)
	isPassword  = regexp.MustCompile(`^password\s*=`).MatchString
	// hasKeyPassword finds the password of a TLS key in either form of DSN. libpq has no environment variable for it.
	hasKeyPassword = regexp.MustCompile(`\bsslpassword\s*=`).MatchString
)

// withoutPassword returns a valid DSN in a form that libpq accepts, and without its password.
func withoutPassword(text string) string {
	text, _ = dsn.Normalize(text)
	if !strings.HasPrefix(text, "postgres://") && !strings.HasPrefix(text, "postgresql://") {
		return strings.Join(slices.DeleteFunc(keyAndValue.FindAllString(text, -1), isPassword), " ")
	}

	address, query, _ := strings.Cut(urlPassword.ReplaceAllString(text, "$1@"), "?")
	if query = strings.Join(slices.DeleteFunc(strings.Split(query, "&"), isPassword), "&"); query == "" {
		return address
	}
	return address + "?" + query
}
