// Package agentspec describes the store of an agent, and opens it. A description comes from flags or from a --databases-file.
package agentspec

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/daemon"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/internal/textfile"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// DefaultMaxBranches is how many branches the agent of a SQL database executes at once.
const DefaultMaxBranches = 16

// Spec describes a SQL database or a key-value store. It implements agent.Spec.
type Spec struct {
	Name string
	Log  hclog.Logger
	// Output is the buffer of Log, if it has one.
	Output *daemon.Output

	// At most one DSN is set.
	Postgres, MySQL             string
	PasswordFile, PasswordEnv   string
	MaxBranches                 int
	MaxConnections              int // 0 for the default
	AllowSQL, AcceptLostCommits bool

	// Without a DSN, the agent serves a key-value store.
	KVDir          string
	NewIncarnation bool
}

// DSN returns whichever DSN is set, or "" for a key-value store.
func (s Spec) DSN() string { return cmp.Or(s.Postgres, s.MySQL) }

// CheckDSN finds the mistakes in a DSN that need no connection, so that a process can refuse to start with them. A file
// that cannot be read is left to Open: like a database that is down, it affects only its own agent.
func (s Spec) CheckDSN() error {
	switch {
	case s.Postgres != "":
		if _, err := pgschema.ParseDSN(s.Postgres); !errors.Is(err, pgschema.ErrUnreadableFile) {
			return err
		}
	case s.MySQL != "":
		cfg, err := myschema.ParseAgentDSN(s.MySQL, nil)
		// The driver accepts any network, because a program may register its own. This one does not.
		if err == nil && !slices.Contains([]string{"tcp", "tcp4", "tcp6", "unix"}, cfg.Net) {
			return myschema.ErrDSN
		}
		return err
	}
	return nil
}

// Open opens the store. If clusterID is set, it refuses a database of another cluster.
func (s Spec) Open(ctx context.Context, clusterID string) (agent.Store, error) {
	log := agent.Slog(s.Log.Named(s.kind()))
	switch {
	case s.Postgres != "":
		o := postgres.Options{
			Name: s.Name, DSN: s.Postgres, Password: s.PasswordSource(), ClusterID: clusterID, Logger: log,
			MaxBranches: s.MaxBranches, MaxConnections: s.MaxConnections, AcceptLostCommits: s.AcceptLostCommits,
		}
		if s.AllowSQL {
			o.Work = postgres.Statements
		}
		return postgres.Open(ctx, o)

	case s.MySQL != "":
		o := mysql.Options{
			Name: s.Name, DSN: s.MySQL, Password: s.PasswordSource(), ClusterID: clusterID, Logger: log,
			MaxBranches: s.MaxBranches, MaxConnections: s.MaxConnections, AcceptLostCommits: s.AcceptLostCommits,
		}
		if s.AllowSQL {
			o.Work = mysql.Statements
		}
		return mysql.Open(ctx, o)
	}
	return kv.Open(ctx, kv.Options{Name: s.Name, Dir: filepath.Join(s.KVDir, "kv"), Work: kv.Operations, NewIncarnation: s.NewIncarnation, Logger: log, Fatal: s.Fatal})
}

// Fatal logs the failure of a store on the agent's own disk, and exits the process (P15).
func (s Spec) Fatal(err error) {
	s.Log.Error("the store has failed", "error", err)
	if s.Output != nil {
		s.Output.Flush()
	}
	os.Exit(1)
}

func (s Spec) kind() string {
	switch {
	case s.Postgres != "":
		return "postgres"
	case s.MySQL != "":
		return "mysql"
	}
	return "kv"
}

// Summary leaves out the DSN: it may contain a password, and nodes may reach one database at different addresses.
func (s Spec) Summary() string {
	return fmt.Sprintf("%s, allow-sql: %t, max-branches: %d, accept-lost-commits: %t", s.kind(), s.AllowSQL, s.MaxBranches, s.AcceptLostCommits) +
		explain.IfSet(", max-connections: %d", s.MaxConnections)
}

// PasswordSource returns a function that reads the current password, or nil if the DSN supplies it.
func (s Spec) PasswordSource() func(context.Context) (string, error) {
	switch {
	case s.PasswordFile != "":
		return s.passwordFromFile
	case s.PasswordEnv != "":
		return s.passwordFromEnv
	}
	return nil
}

// ReadPassword returns the password in a file.
func ReadPassword(file string) (string, error) {
	content, err := textfile.ReadFile(file, textfile.MaxBytes)
	return withoutLineBreak(string(content)), err
}

// withoutLineBreak keeps spaces, which may be a part of the password.
func withoutLineBreak(password string) string { return strings.TrimRight(password, "\r\n") }

func (s Spec) passwordFromFile(context.Context) (string, error) {
	password, err := ReadPassword(s.PasswordFile)
	if err != nil {
		// The path is left out, because an operator may have written the password in its place.
		return "", fmt.Errorf("cannot read the password file: %w", errors.Unwrap(err))
	}
	if password == "" {
		return "", fmt.Errorf("%s is empty; it must contain the password", s.PasswordFile)
	}
	return password, nil
}

func (s Spec) passwordFromEnv(context.Context) (string, error) {
	if password := withoutLineBreak(os.Getenv(s.PasswordEnv)); password != "" {
		return password, nil
	}
	// The name is left out, because an operator may have written the password in its place.
	return "", errors.New("the variable named by password-env is not set in the node's environment")
}

// CheckMaxConnections validates a setting that may be 0 for the default.
func CheckMaxConnections(setting string, n, least int) error {
	if n != 0 && n < least {
		return fmt.Errorf("%s must be at least %d, got %d", setting, least, n)
	}
	return nil
}

// OpenWithRetry calls open and retries transient errors every second, so that an agent can start before its database.
func OpenWithRetry(ctx context.Context, log hclog.Logger, open func(context.Context) (agent.Store, error)) (agent.Store, error) {
	outage := agent.OutageLog{Logger: log, Failure: "the database is not available yet; retrying"}
	var timeout agent.OpenTimeout
	for {
		store, err := timeout.Try(ctx, open)
		if err == nil || !participant.IsTransient(err) || ctx.Err() != nil {
			return store, err
		}
		outage.Report(err)
		if retry.Sleep(ctx, time.Second) != nil {
			return nil, err
		}
	}
}
