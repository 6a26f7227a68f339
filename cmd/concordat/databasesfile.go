package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/hashicorp/go-hclog"
	"go.yaml.in/yaml/v3"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/agent"
)

const databasesFileUsage = "YAML `file` that lists the databases whose agents run inside the node; see 'concordat server --help'"

const databasesFileHelp = `The node runs an agent for each database in --databases-file. Give all nodes the same
file. SIGHUP reloads it. A database that is down does not keep the node from starting.
  seats:
    postgres: postgres://concordat_agent@db1/seats
    password-file: seats.password
  payments:
    mysql: concordat_agent@tcp(db2)/payments
    password-env: PAYMENTS_PASSWORD
An entry may also have allow-sql, max-branches, max-connections and
accept-lost-commits, which mean the same as the flags of
'concordat agent postgres'.`

// nodeAgent describes an agent that runs inside a node. It implements agent.Spec.
type nodeAgent struct {
	name string
	log  hclog.Logger

	// At most one DSN is set. Without any, the data are the key-value store of 'concordat dev' in kvDir.
	postgres, mysql, kvDir string

	passwordFile, passwordEnv   string
	maxBranches, maxConnections int
	allowSQL, acceptLostCommits bool
}

func (n nodeAgent) Open(ctx context.Context, clusterID string) (agent.Store, error) {
	f := n.flags()
	f.clusterID = clusterID
	return f.open(ctx, f)
}

// flags returns the flags of a separate agent with the same settings.
func (n nodeAgent) flags() *agentFlags {
	f := &agentFlags{
		dsn: n.postgres + n.mysql, passwordFile: n.passwordFile,
		maxBranches: n.maxBranches, allowSQL: n.allowSQL, acceptLostCommits: n.acceptLostCommits,
	}
	f.Name, f.Logger, f.maxConnections = n.name, n.log, n.maxConnections
	switch {
	case n.passwordFile != "":
		f.password = f.readPassword
	case n.passwordEnv != "":
		f.password = n.passwordFromEnv
	}

	switch {
	case n.postgres != "":
		f.open = openPostgres
	case n.mysql != "":
		f.open = openMySQL
	default:
		f.open, f.dataDir = openKV, &n.kvDir
	}
	return f
}

func (n nodeAgent) passwordFromEnv(context.Context) (string, error) {
	if password := os.Getenv(n.passwordEnv); password != "" {
		return password, nil
	}
	// The name is left out, because an operator may have written the password in its place.
	return "", errors.New("the variable that password-env names is not set in the node's environment")
}

// Summary leaves out the DSN: it may contain a password, and nodes may reach one database at different addresses.
func (n nodeAgent) Summary() string {
	kind := cmp.Or(when(n.postgres != "", "postgres"), when(n.mysql != "", "mysql"), "kv")
	return fmt.Sprintf("%s, allow-sql: %t, max-branches: %d, accept-lost-commits: %t", kind, n.allowSQL, n.maxBranches, n.acceptLostCommits) +
		when(n.maxConnections != 0, fmt.Sprint(", max-connections: ", n.maxConnections))
}

// readDatabases returns the entries of a --databases-file, or all its mistakes. An error names the line and never
// quotes it, because it may hold a password.
func readDatabases(file string, log hclog.Logger) (map[string]agent.Spec, error) {
	if file == "" {
		return nil, nil
	}
	entries, err := readConfig(file)
	if _, unreadable := errors.AsType[*os.PathError](err); unreadable {
		return nil, fmt.Errorf("--databases-file: %w", err)
	} else if err != nil {
		line := strings.Replace(yamlLine.FindString(err.Error()), "line ", ":", 1)
		return nil, fmt.Errorf("%s%s: must be valid YAML that has each database once, as 'NAME:' followed by its indented settings", file, line)
	}

	specs := map[string]agent.Spec{}
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		entry, n := entries[name], nodeAgent{name: name, log: log, maxBranches: defaultMaxBranches}
		if err := n.decode(file, &entry); err != nil {
			errs = append(errs, err)
		} else if err := n.check(); err != nil {
			errs = append(errs, fmt.Errorf("%s:%d: %w", file, entry.Line, err))
		}
		specs[name] = n
	}
	return specs, errors.Join(errs...)
}

var yamlLine = regexp.MustCompile(`line \d+`)

// decode sets the fields that an entry of file has.
func (n *nodeAgent) decode(file string, entry *yaml.Node) error {
	fields := map[string]any{
		"postgres": &n.postgres, "mysql": &n.mysql, "password-file": &n.passwordFile, "password-env": &n.passwordEnv,
		"allow-sql": &n.allowSQL, "max-branches": &n.maxBranches, "accept-lost-commits": &n.acceptLostCommits,
		"max-connections": &n.maxConnections,
	}
	var values map[string]yaml.Node
	if entry.Decode(&values) != nil {
		return fmt.Errorf("%s:%d: a database needs indented settings such as 'postgres: DSN', each at most once", file, entry.Line)
	}

	var errs []error
	for _, key := range slices.Sorted(maps.Keys(values)) {
		switch value := values[key]; {
		case fields[key] == nil:
			errs = append(errs, fmt.Errorf("%s:%d: unknown setting; the nearest is %s", file, value.Line, nearest(key, slices.Sorted(maps.Keys(fields)))))
		case value.Decode(fields[key]) != nil:
			errs = append(errs, fmt.Errorf("%s:%d: %s: the value has the wrong type", file, value.Line, key))
		}
	}
	if n.passwordFile != "" && !filepath.IsAbs(n.passwordFile) {
		n.passwordFile = filepath.Join(filepath.Dir(file), n.passwordFile)
	}
	return errors.Join(errs...)
}

func (n *nodeAgent) check() error {
	switch {
	case fsm.CheckParticipant("", n.name) != nil:
		return errors.New("the name of a database must have 1 to 64 bytes of [a-z0-9-]")
	case (n.postgres == "") == (n.mysql == ""):
		return fmt.Errorf("%s needs either 'postgres: DSN' or 'mysql: DSN'", n.name)
	case n.passwordFile != "" && n.passwordEnv != "":
		return fmt.Errorf("%s has both password-file and password-env; keep one", n.name)
	case n.maxBranches < 1 || n.maxBranches > 10_000:
		return fmt.Errorf("max-branches: 1 to 10000, got %d", n.maxBranches)
	case n.mysql != "":
		return checkMaxConnections("max-connections", n.maxConnections, agent.MinMySQLConnections)
	}
	return checkMaxConnections("max-connections", n.maxConnections, agent.MinPostgresConnections)
}

// loadDatabases gives host the entries of file. After an error, host keeps the agents that it has.
func loadDatabases(host *agent.Host, file string, log hclog.Logger) error {
	specs, err := readDatabases(file, log)
	if err == nil {
		host.Set(specs)
	}
	return err
}

// onHangup calls reload after each SIGHUP, until ctx is done.
func onHangup(ctx context.Context, reload func()) {
	hangup := make(chan os.Signal, 1)
	signal.Notify(hangup, syscall.SIGHUP)
	go func() {
		for {
			select {
			case <-hangup:
				reload()
			case <-ctx.Done():
				return
			}
		}
	}()
}
