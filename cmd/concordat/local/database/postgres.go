package database

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5"
)

const postgresAdmin = "admin"

// Postgres is a private PostgreSQL server.
type Postgres struct {
	server
	bin string // the directory of its programs
}

// StartPostgres initializes and starts a server. settings override its configuration, in which
// max_prepared_transactions is 200. It returns a *Missing if PostgreSQL is not installed.
func StartPostgres(ctx context.Context, settings map[string]string) (*Postgres, error) {
	bin, err := findPostgres()
	if err != nil {
		return nil, err
	}
	return newPostgres(ctx, bin, rand.Text(), func(p *Postgres) error { return p.initialize(ctx, settings) })
}

// newPostgres calls initialize to create the data directory, then starts the server.
func newPostgres(ctx context.Context, bin, password string, initialize func(p *Postgres) error) (*Postgres, error) {
	p := &Postgres{bin: bin}
	p.password, p.stop, p.probe = password, syscall.SIGINT, p.ping
	if err := p.create("PostgreSQL", "postgres", filepath.Join(bin, "postgres"), p.args); err != nil {
		return nil, err
	}
	err := initialize(p)
	if err == nil {
		err = p.Restart(ctx)
	}
	if err != nil {
		return nil, errors.Join(err, p.Close())
	}
	return p, nil
}

func (p *Postgres) initialize(ctx context.Context, settings map[string]string) error {
	password := filepath.Join(p.dir, "password")
	if err := p.user.write(password, p.password+"\n"); err != nil {
		return err
	}
	if err := p.user.run(ctx, filepath.Join(p.bin, "initdb"), "--pgdata", p.Dir(), "--username", postgresAdmin, "--pwfile", password,
		"--auth", "md5", "--encoding", "UTF8", "--locale", "C", "--no-sync", "--no-instructions"); err != nil {
		return err
	}
	text := "listen_addresses = '127.0.0.1'\nunix_socket_directories = ''\nmax_prepared_transactions = 200\nmax_connections = 150\nshared_buffers = '32MB'\n"
	// mmap keeps dynamic shared memory in the data directory. With the default, a killed server leaves it in /dev/shm.
	text += "dynamic_shared_memory_type = mmap\n"
	for name, value := range settings { // later lines override earlier ones
		text += name + " = " + value + "\n"
	}
	return p.user.write(filepath.Join(p.Dir(), "concordat.conf"), text)
}

// Restart starts the server on its existing data and port, and waits until it accepts queries.
func (p *Postgres) Restart(ctx context.Context) error {
	defer p.releaseSharedMemory(context.WithoutCancel(ctx))
	return p.server.Restart(ctx)
}

// releaseSharedMemory marks the server's System V segment for removal, so that the kernel frees it even if the
// server is killed. It ignores errors, because the server works either way.
func (p *Postgres) releaseSharedMemory(ctx context.Context) {
	text, _ := os.ReadFile(filepath.Join(p.Dir(), "postmaster.pid"))
	if lines := strings.Split(string(text), "\n"); len(lines) > 6 {
		if keyAndID := strings.Fields(lines[6]); len(keyAndID) == 2 {
			_ = p.user.run(ctx, "ipcrm", "-m", keyAndID[1])
		}
	}
}

func (p *Postgres) args() []string {
	return []string{"-D", p.Dir(), "-p", strconv.Itoa(p.port), "-c", "config_file=" + filepath.Join(p.Dir(), "concordat.conf")}
}

func (p *Postgres) ping(ctx context.Context) error {
	conn, err := pgx.Connect(ctx, p.AdminDSN("postgres"))
	if err != nil {
		return err
	}
	return conn.Close(ctx)
}

// DSN returns the connection string for a role and a database.
func (p *Postgres) DSN(role, database string) string {
	u := url.URL{Scheme: "postgres", User: url.UserPassword(role, p.password), Host: p.Address(), Path: "/" + database}
	return u.String()
}

// AdminDSN returns the superuser's connection string.
func (p *Postgres) AdminDSN(database string) string { return p.DSN(postgresAdmin, database) }

// NewDatabase creates an empty database owned by an unprivileged role of the same name, and returns the name.
func (p *Postgres) NewDatabase(ctx context.Context) (name string, err error) {
	conn, err := pgx.Connect(ctx, p.AdminDSN("postgres"))
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, conn.Close(context.WithoutCancel(ctx))) }()
	name = fmt.Sprintf("db%d", p.databases.Add(1))
	for _, sql := range []string{
		fmt.Sprintf("CREATE ROLE %s LOGIN PASSWORD '%s'", name, p.password),
		fmt.Sprintf("CREATE DATABASE %s OWNER %s", name, name),
	} {
		if _, err := conn.Exec(ctx, sql); err != nil {
			return "", fmt.Errorf("%s: %w", sql[:15], err)
		}
	}
	return name, nil
}

// Standby starts a streaming replica of p.
func (p *Postgres) Standby(ctx context.Context) (*Postgres, error) {
	return newPostgres(ctx, p.bin, p.password, func(s *Postgres) error {
		return s.user.run(ctx, filepath.Join(p.bin, "pg_basebackup"), "--pgdata", s.Dir(), "--write-recovery-conf", "--checkpoint", "fast",
			"--no-sync", "--dbname", p.AdminDSN("postgres"))
	})
}
