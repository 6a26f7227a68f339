package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/agentspec"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/daemon"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/provision"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/owner"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/tcc"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// Help texts that several commands share.
const (
	backupHelp = `To make a backup, stop the participant and copy the whole --data-dir.
After restoring a backup, start the participant once with --new-incarnation, then run
'concordat participants accept NAME --accept-loss'. Until then it does not vote.`
	failoverHelp = `After a restart, failover or restore of the database, the cluster checks whether it has
lost commits. If none are lost, transactions resume automatically. Otherwise see
'concordat participants lost-commits --help'.`
	allowSQLHelp = `The agent executes statements only with --allow-sql. Every client whose grant names the
participant can then do whatever the database user can. Run one participant per trust
boundary, each with its own database user. Interactive transactions do not need the flag.

`
)

func newAgentCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "agent",
		Short:   "Run a participant for a database, an HTTP service or a key-value store",
		Example: "  concordat agent kv --name seats --data-dir data/seats --listen 127.0.0.1:7301",
	}, newAgentKVCommand(a), newAgentPostgresCommand(a), newAgentMySQLCommand(a),
		newAgentHTTPCommand(a))
}

// agentFlags are the flags of a participant.
type agentFlags struct {
	agent.Service
	spec    agentspec.Spec
	dataDir *string // nil if the command has no --data-dir
	otlp    string

	checkKind func() error                               // validates the flags of one kind of participant; may be nil
	open      func(context.Context) (agent.Store, error) // openSpec, except for an HTTP service
}

// newAgentFlags makes cmd run a participant.
func newAgentFlags(a *app, cmd *cobra.Command) *agentFlags {
	f := &agentFlags{Service: agent.Service{Config: agent.DefaultConfig()}}
	f.open = f.openSpec
	a.nodesFlags(cmd)
	a.daemonFlags(cmd, &f.AlertWebhook, &f.AlertRepeat)
	flags := cmd.Flags()
	flags.StringVar(&f.Name, "name", "", "the participant's name in the registry")
	flags.StringVar(&f.Listen, "listen", "127.0.0.1:7301", "address to serve gRPC on, for nodes and readers")
	flags.StringVar(&f.Advertise, "advertise", "", "address that nodes use to reach this participant, host:port (default: --listen)")
	flags.StringVar(&f.MetricsListen, "metrics-listen", "", "address to serve metrics and health checks on over HTTP (default: disabled)")
	flags.BoolVar(&f.NoRegister, "no-register", false, "do not register this participant with the cluster")
	flags.DurationVar(&f.AlertAfter, "alert-after", f.AlertAfter, "raise an alert when a branch stays prepared, or fails to settle, for this long")
	flags.DurationVar(&f.ForgetEvery, "forget-every", f.ForgetEvery, "how often to ask the cluster which journal entries can be deleted (for tests)")
	hide(flags, "forget-every")
	cmd.PreRunE = func(*cobra.Command, []string) error { return usageError(f.check(a)) }
	cmd.RunE = func(*cobra.Command, []string) error { return prefixed("participant "+f.Name, f.run(cmd.Context(), a)) }
	return f
}

// dataDirFlag adds the required flag --data-dir, and --new-incarnation for its backups.
func (f *agentFlags) dataDirFlag(cmd *cobra.Command) {
	f.dataDir = cmd.Flags().String("data-dir", "", "directory for the participant's data")
	cmd.Flags().BoolVar(&f.spec.NewIncarnation, "new-incarnation", false, "mark the data as restored from a backup; it cannot vote until you run 'participants accept'")
	config.CommandLineOnly(cmd.Flags(), "new-incarnation")
}

// check validates the flags and sets the logger.
func (f *agentFlags) check(a *app) (err error) {
	f.Logger, err = a.logger(a.logLevel)
	f.spec.Log = f.Logger
	f.spec.Output = a.buffered
	errs := []error{
		err,
		fsm.CheckParticipant("--name", f.Name),
		alerting.CheckRepeat("--alert-repeat", f.AlertRepeat),
		checkDuration("--alert-after", f.AlertAfter),
		checkDuration("--forget-every", f.ForgetEvery),
		a.checkNodes(),
		daemon.CheckOTLP(f.otlp),
	}
	if f.dataDir != nil && *f.dataDir == "" {
		errs = append(errs, errors.New("--data-dir is required: specify the participant's data directory"))
	}
	if f.AlertWebhook != "" {
		errs = append(errs, alerting.CheckWebhook("--alert-webhook", f.AlertWebhook))
	}
	if f.Advertise != "" {
		errs = append(errs, rpc.CheckAddress("--advertise", f.Advertise))
	}
	if err := errors.Join(errs...); err != nil || f.checkKind == nil {
		return err
	}
	return f.checkKind()
}

func checkDuration(flag string, d time.Duration) error {
	if d < 10*time.Millisecond || d > time.Hour {
		return fmt.Errorf("%s must be between 10ms and 1h, got %s", flag, d)
	}
	return nil
}

// run opens the resource and serves it until ctx is done.
func (f *agentFlags) run(ctx context.Context, a *app) (err error) {
	daemon.Init()
	daemon.AbortOnCrash()
	f.Nodes = a.addresses()
	f.Insecure = a.insecure
	f.Version = node.Version()
	if f.Credentials, err = a.serverCredentials(ctx, f.Logger, auth.Participant.Named(f.Name), []string{f.MetricsListen}, f.Nodes); err != nil {
		return err
	}

	stopTracing := daemon.ExportSpans(ctx, f.otlp, f.Name, f.Logger)
	defer stopTracing()

	if f.dataDir != nil {
		if err := owner.Become(*f.dataDir); err != nil {
			return fmt.Errorf("--data-dir: %w", err)
		}
		if err := os.MkdirAll(*f.dataDir, 0o700); err != nil {
			return fmt.Errorf("--data-dir: %w", err)
		}
	}
	rm, err := agentspec.OpenWithRetry(ctx, f.Logger, f.open)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, rm.Close()) }()
	f.ResourceManager = rm
	err = agent.Serve(ctx, f.Service)
	if rpc.ReasonOf(err) == rpc.ReasonInvalidArgument {
		return usageError(err)
	}
	return err
}

func (f *agentFlags) openSpec(ctx context.Context) (agent.Store, error) {
	f.spec.Name = f.Name
	if f.dataDir != nil {
		f.spec.KVDir = *f.dataDir
	}
	return f.spec.Open(ctx, "")
}

func newAgentKVCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "kv --name NAME --data-dir DIR --listen host:port",
		Short: "Run a participant with an embedded key-value store",
		Long: `Run a participant that stores its data in an embedded key-value store. It registers
with the cluster at --nodes, retrying until that succeeds.

` + backupHelp,
		Example: `  concordat agent kv --name seats --data-dir data/seats --listen 127.0.0.1:7301 \
      --nodes 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003`,
	}
	newAgentFlags(a, cmd).dataDirFlag(cmd)
	return cmd
}

// sqlFlags adds the flags of a SQL participant.
func (f *agentFlags) sqlFlags(cmd *cobra.Command, dsn *string, minConnections int, example string) {
	f.checkKind = func() error {
		return cmp.Or(agentspec.CheckMaxConnections("--max-connections", f.spec.MaxConnections, minConnections), f.checkDatabase())
	}
	flags := cmd.Flags()
	otlpFlag(flags, &f.otlp)
	flags.StringVar(dsn, "dsn", "", "database connection string, "+example+"; with a password, set it in $CONCORDAT_DSN or in the file of --config")
	flags.StringVar(&f.spec.PasswordFile, "password-file", "", "file with the database password, reread for every new connection to allow rotation (default: $CONCORDAT_PASSWORD_FILE, else the password in the DSN)")
	flags.IntVar(&f.spec.MaxBranches, "max-branches", agentspec.DefaultMaxBranches, "maximum number of branches to execute concurrently, each on its own database connection")
	flags.IntVar(&f.spec.MaxConnections, "max-connections", 0, fmt.Sprintf("maximum number of connections to the database, at least %d; a low value also lowers --max-branches (default: as many as it can use)", minConnections))
	flags.BoolVar(&f.spec.AllowSQL, "allow-sql", false, "execute the SQL statements of callers, who can then do whatever the database user can (default: refuse all payloads)")
	flags.BoolVar(&f.spec.AcceptLostCommits, "accept-lost-commits", false, "continue after a failover that has lost commits, if the cluster can list them all; set it on all agents (default: wait for an operator)")
	config.Secret(flags, "dsn", config.WithPassword)
}

// checkDatabase validates the flags of a SQL participant.
func (f *agentFlags) checkDatabase() error {
	switch {
	case f.spec.MaxBranches < 1 || f.spec.MaxBranches > 10_000:
		return fmt.Errorf("--max-branches must be between 1 and 10000, got %d", f.spec.MaxBranches)
	case f.spec.DSN() == "":
		return errors.New("--dsn (or CONCORDAT_DSN) is required: specify the database")
	case f.spec.PasswordFile != "":
		if _, err := f.spec.PasswordSource()(context.Background()); err != nil {
			return prefixed("--password-file (or CONCORDAT_PASSWORD_FILE)", err)
		}
	}
	return prefixed("--dsn (or CONCORDAT_DSN)", f.spec.CheckDSN())
}

func newAgentPostgresCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "postgres --name NAME --dsn URL --listen host:port",
		Short: "Run an agent for a PostgreSQL database",
		Long: `Run an agent for a PostgreSQL database (a supported version, with max_prepared_transactions above
0). It commits or rolls back prepared branches according to the cluster's decisions. Use
this command only to run an agent as a separate process; nodes can host agents with
'concordat server --databases-file'.

In a submitted transaction, a payload lists SQL statements. "rows" is the number of rows that
a statement must affect or return. Returned rows are the result of the branch.
  {"statements": [{"sql": "UPDATE acct SET balance = balance - $1 WHERE id = $2", "args": [30, "ann"], "rows": 1}]}

` + allowSQLHelp + `Run 'concordat database setup' first. All agents of a participant must use the same role.
Connect to PostgreSQL directly, or through a pooler in session mode.

` + failoverHelp,
		Example: `  CONCORDAT_DSN=postgres://bank:secret@127.0.0.1:5432/bank concordat agent postgres --name payments \
      --allow-sql --listen 127.0.0.1:7302 --nodes 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003`,
	}
	f := newAgentFlags(a, cmd)
	f.sqlFlags(cmd, &f.spec.Postgres, agent.MinPostgresConnections, "postgres://USER:PASSWORD@HOST:PORT/DATABASE")
	return cmd
}

func newAgentMySQLCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "mysql --name NAME --dsn DSN --listen host:port",
		Short: "Run an agent for a MySQL or MariaDB (experimental) database",
		Long: `Run an agent for a database on a supported version of MariaDB (without Galera) or MySQL.
It commits or rolls back prepared branches according to the cluster's decisions.
Use this command only to run an agent as a separate process; nodes can host agents with
'concordat server --databases-file'.

In a submitted transaction, a payload lists SQL statements. "rows" is the number of rows that
a statement must affect or return. Returned rows are the result of the branch.
  {"statements": [{"sql": "UPDATE acct SET balance = balance - ? WHERE id = ?", "args": [30, "ann"], "rows": 1}]}

` + allowSQLHelp + `Run 'concordat database setup' first. All agents of a participant must use the same user.
Do not connect through a pooler: each branch needs a server session of its own.
Branches cannot use non-transactional engines like MyISAM.

` + failoverHelp,
		Example: `  CONCORDAT_DSN='bank:secret@tcp(127.0.0.1:3306)/bank' concordat agent mysql --name payments \
      --allow-sql --listen 127.0.0.1:7303 --nodes 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003`,
	}
	f := newAgentFlags(a, cmd)
	f.sqlFlags(cmd, &f.spec.MySQL, agent.MinMySQLConnections, "mysql://USER:PASSWORD@HOST:PORT/DATABASE or USER:PASSWORD@tcp(HOST:PORT)/DATABASE")
	return cmd
}

// secretVariable holds the secret if --secret-file is not set.
const secretVariable = "CONCORDAT_HTTP_SECRET"

func newAgentHTTPCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "http --name NAME --url URL --data-dir DIR --secret-file FILE --listen host:port",
		Short: "Run a participant for an HTTP service that implements TCC (try, confirm, cancel)",
		Long: `Run a participant for an HTTP service written in any language. The service makes a
reservation in try, finalizes it in confirm and releases it in cancel. Each call is a
POST to a path under --url, signed with the secret. The participant's journal ensures
that every reservation is confirmed or canceled, even after crashes. Run only one
process per name, and keep its --data-dir.

` + backupHelp,
		Example: `  concordat agent http --name seats --url http://127.0.0.1:8080 --data-dir data/seats-agent \
      --secret-file seats.secret --listen 127.0.0.1:7301 \
      --nodes 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003`,
	}
	var o tcc.Options
	f := newAgentFlags(a, cmd)
	f.open = func(ctx context.Context) (agent.Store, error) { return tcc.Open(ctx, o) }
	f.dataDirFlag(cmd)
	serviceURL := cmd.Flags().String("url", "", "base URL of the service, to which /try, /confirm and /cancel are appended")
	plain := cmd.Flags().Bool("allow-plain-http", false, "allow an unencrypted --url on another machine")
	secretFile := cmd.Flags().String("secret-file", "", "file with the secret that signs calls to the service, at least 16 bytes (default: the secret itself, from $"+secretVariable+")")
	secretText := cmd.Flags().String("http-secret", "", "the secret, if --secret-file is not set")
	config.Secret(cmd.Flags(), "http-secret", ".")
	hide(cmd.Flags(), "http-secret")
	f.checkKind = func() (err error) {
		o = tcc.Options{Name: f.Name, Dir: filepath.Join(*f.dataDir, "http"), URL: *serviceURL, NewIncarnation: f.spec.NewIncarnation, Logger: agent.Slog(f.Logger.Named("http"))}
		o.Fatal = f.spec.Fatal
		if o.Secret, err = readSecret(*secretFile, *secretText); err != nil {
			return err
		}
		return prefixed("--url", checkService(o, *plain || a.insecure))
	}
	return cmd
}

func readSecret(file, value string) (tcc.Secret, error) {
	if file != "" {
		secret, err := tcc.ReadSecret(file)
		return secret, prefixed("--secret-file", err)
	}
	if value == "" {
		return tcc.Secret{}, fmt.Errorf("--secret-file (or %s) is required: specify the secret that signs the calls", secretVariable)
	}
	secret, err := tcc.NewSecret([]byte(value))
	return secret, prefixed(secretVariable, err)
}

// checkService validates o. Unless plain is set, it rejects plain HTTP to another machine: calls are signed
// but not encrypted.
func checkService(o tcc.Options, plain bool) error {
	if o.URL == "" {
		return errors.New("specify the base URL of the service")
	}
	u, err := url.Parse(o.URL)
	if err := cmp.Or(o.Validate(), err); err != nil {
		return err
	}
	if u.Scheme == "http" && !plain && !provision.IsLoopback(u.Hostname()) {
		return fmt.Errorf("%s may be another machine, and http is not encrypted: use https, or --allow-plain-http", u.Host)
	}
	return nil
}
