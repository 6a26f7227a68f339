package database

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

const postgresAdmin = "admin"

// Postgres is a private PostgreSQL server.
type Postgres struct {
	Server
	Bin string // the directory of its programs
}

// StartPostgres initializes and starts a server. settings override its configuration, in which
// max_prepared_transactions is 200. It returns a *Missing if PostgreSQL is not installed.
func StartPostgres(ctx context.Context, settings map[string]string) (*Postgres, error) {
	bin, err := findPostgres()
	if err != nil {
		return nil, err
	}
	return StartPostgresWith(ctx, bin, rand.Text(), func(p *Postgres) error { return p.initialize(ctx, settings) })
}

// StartPostgresWith calls initialize to create the data directory, then starts the server.
func StartPostgresWith(ctx context.Context, bin, password string, initialize func(p *Postgres) error) (*Postgres, error) {
	p := &Postgres{Bin: bin}
	p.password = password
	p.exec = p.asAdmin
	p.afterStart = p.releaseSharedMemory
	err := p.start(ctx, "PostgreSQL", "postgres", filepath.Join(bin, "postgres"), func() ([]string, error) {
		return []string{"-D", p.Dir(), "-p", strconv.Itoa(p.port), "-c", "config_file=" + filepath.Join(p.Dir(), "concordat.conf")}, initialize(p)
	})
	if err != nil {
		return nil, err
	}
	return p, nil
}

func (p *Postgres) initialize(ctx context.Context, settings map[string]string) error {
	password := filepath.Join(p.dir, "password")
	if err := p.write(password, p.password+"\n"); err != nil {
		return err
	}
	if err := p.Run(ctx, filepath.Join(p.Bin, "initdb"), "--pgdata", p.Dir(), "--username", postgresAdmin, "--pwfile", password,
		"--auth", "md5", "--encoding", "UTF8", "--locale", "C", "--no-sync", "--no-instructions"); err != nil {
		return err
	}
	text := "listen_addresses = '127.0.0.1'\nunix_socket_directories = ''\nmax_prepared_transactions = 200\nmax_connections = 150\nshared_buffers = '32MB'\n"
	// mmap keeps dynamic shared memory in the data directory. With the default, a killed server leaves it in /dev/shm.
	text += "dynamic_shared_memory_type = mmap\n"
	for name, value := range settings { // later lines override earlier ones
		text += name + " = " + value + "\n"
	}
	return p.write(filepath.Join(p.Dir(), "concordat.conf"), text)
}

// releaseSharedMemory marks PostgreSQL's System V segment for removal, so that the kernel frees it even if the
// server is killed. It ignores errors, because the server works either way.
func (p *Postgres) releaseSharedMemory(ctx context.Context) {
	text, _ := os.ReadFile(filepath.Join(p.Dir(), "postmaster.pid"))
	if lines := strings.Split(string(text), "\n"); len(lines) > 6 {
		if keyAndID := strings.Fields(lines[6]); len(keyAndID) == 2 {
			_ = p.Run(ctx, "ipcrm", "-m", keyAndID[1])
		}
	}
}

func (p *Postgres) asAdmin(ctx context.Context, statements ...string) error {
	conn, err := pgx.Connect(ctx, p.AdminDSN("postgres"))
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	for _, sql := range statements {
		if _, err := conn.Exec(ctx, sql); err != nil {
			return fmt.Errorf("%.15s: %w", sql, err) // the rest may contain the password
		}
	}
	return nil
}

// DSN returns the connection string for a role and a database.
func (p *Postgres) DSN(role, database string) string {
	u := url.URL{Scheme: "postgres", User: url.UserPassword(role, p.password), Host: p.Address(), Path: "/" + database}
	return u.String()
}

// AdminDSN returns the superuser's connection string.
func (p *Postgres) AdminDSN(database string) string { return p.DSN(postgresAdmin, database) }

// NewEmptyDatabase creates an empty database owned by an unprivileged role of the same name, and returns the name.
func (p *Postgres) NewEmptyDatabase(ctx context.Context) (string, error) {
	name := fmt.Sprintf("db%d", p.databases.Add(1))
	return name, p.asAdmin(ctx, "CREATE ROLE "+name+" LOGIN PASSWORD '"+p.password+"'", "CREATE DATABASE "+name+" OWNER "+name)
}

// NewDatabase is NewEmptyDatabase, and sets the database up for agents and applications with that role.
func (p *Postgres) NewDatabase(ctx context.Context) (string, error) {
	name, err := p.NewEmptyDatabase(ctx)
	if err != nil {
		return "", err
	}
	return name, p.Setup(ctx, name, schema.Options{AgentUser: name})
}

// Setup does what 'concordat database setup' does.
func (p *Postgres) Setup(ctx context.Context, database string, options schema.Options) error {
	admin, err := pgschema.Connect(ctx, p.AdminDSN(database), pgschema.Current)
	if err != nil {
		return err
	}
	defer admin.Close()
	return schema.Setup(ctx, admin, options)
}
