package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/participant/tcc"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/alerting"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// kvStore is the store's directory within the data directory.
const kvStore = "kv"

// Help texts that several commands share.
const (
	backupHelp  = "To make a backup, stop the participant and copy the whole --data-dir.\n"
	restoreHelp = `After restoring a backup, start the participant once with --new-incarnation, then run
'concordat participants add NAME --accept-incarnation'. Until then it does not vote.`
	webhookUsage = "URL to post alerts to in Alertmanager's format, such as http://host:9093/api/v2/alerts"
	repeatUsage  = "how often to resend an active alert to --alert-webhook; it expires after four missed intervals"
)

// participantFlags are the flags that every kind of participant has.
type participantFlags struct {
	participant.Service
	log            *logFlags
	dataDir        string
	hasDataDir     bool // whether the command has --data-dir
	newIncarnation bool
}

func newParticipantCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "participant",
		Short:   "Run a participant: a service that holds data and votes",
		Example: "  concordat participant kv --name seats --data-dir data/seats --listen 127.0.0.1:7301",
	}, newParticipantKVCommand(a), newParticipantPostgresCommand(a), newParticipantMySQLCommand(a),
		newParticipantHTTPCommand(a))
}

func newParticipantKVCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "kv --name NAME --data-dir DIR --listen host:port",
		Short: "Run a participant with an embedded key-value store",
		Long: `Run a participant that stores its data in an embedded key-value store. It registers
with the cluster at --nodes, retrying until that succeeds.

` + backupHelp + restoreHelp,
		Example: `  concordat participant kv --name seats --data-dir data/seats --listen 127.0.0.1:7301 \
      --nodes 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003`,
	}
	f := newParticipantFlags(a, cmd)
	f.dataDirFlag(cmd)
	cmd.PreRunE = func(*cobra.Command, []string) error { return f.check() }
	cmd.RunE = f.runE(a, func(_ context.Context, log hclog.Logger) (resource, error) {
		return kv.Open(filepath.Join(f.dataDir, kvStore), kv.Options{Name: f.Name, NewIncarnation: f.newIncarnation, Logger: log.Named("kv")})
	})
	return cmd
}

func newParticipantFlags(a *app, cmd *cobra.Command) *participantFlags {
	f := &participantFlags{log: newLogFlags(cmd), Service: participant.Service{Config: participant.DefaultConfig()}}
	flags := cmd.Flags()
	a.nodesFlag(cmd, &f.Nodes)
	flags.StringVar(&f.Name, "name", "", "the participant's name in the registry")
	flags.StringVar(&f.Listen, "listen", "127.0.0.1:7301", "address to serve gRPC on, for nodes and readers")
	flags.StringVar(&f.Advertise, "advertise", "", "address that nodes use to reach this participant, host:port (default: --listen)")
	flags.StringVar(&f.MetricsListen, "metrics-listen", "", "address to serve metrics and health checks on over HTTP (default: disabled)")
	flags.BoolVar(&f.NoRegister, "no-register", false, "do not register this participant with the cluster")
	flags.DurationVar(&f.AlertAfter, "alert-after", f.AlertAfter, "raise an alert when a branch stays prepared, or fails to settle, for this long")
	flags.StringVar(&f.AlertWebhook, "alert-webhook", "", webhookUsage)
	flags.DurationVar(&f.AlertRepeat, "alert-repeat", f.AlertRepeat, repeatUsage)
	flags.BoolVar(&f.newIncarnation, "new-incarnation", false, "mark the data as restored from a backup; it cannot vote until 'participants add --accept-incarnation'")
	flags.StringSliceVar(&f.HeuristicCommit, "heuristic-commit", nil, "at startup, commit these prepared branches whose outcome the cluster no longer knows: ID@ATTEMPT, as shown in the alert")
	flags.StringSliceVar(&f.HeuristicRollback, "heuristic-rollback", nil, "at startup, roll back these prepared branches whose outcome the cluster no longer knows: ID@ATTEMPT, as shown in the alert")
	flags.StringVar(&f.HeuristicReason, "reason", "", "why you use --heuristic-commit or --heuristic-rollback, for the audit log")
	flags.Bool("register", true, "") // accepted and ignored: registering is the default
	flags.DurationVar(&f.ForgetEvery, "forget-every", f.ForgetEvery, "how often to ask the cluster which journal entries can be deleted (for tests)")
	hide(flags, "register", "forget-every")
	secret(flags, "alert-webhook", withPassword)
	commandLineOnly(flags, "register", "new-incarnation", "heuristic-commit", "heuristic-rollback", "reason")
	return f
}

// dataDirFlag adds the required flag --data-dir.
func (f *participantFlags) dataDirFlag(cmd *cobra.Command) {
	f.hasDataDir = true
	cmd.Flags().StringVar(&f.dataDir, "data-dir", "", "directory for the participant's data")
}

// resource is the data store of a participant.
type resource interface {
	participant.ResourceManager
	io.Closer
}

type openFunc func(context.Context, hclog.Logger) (resource, error)

// runE returns a RunE function that opens the resource and serves it.
func (f *participantFlags) runE(a *app, open openFunc) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, _ []string) error {
		log, err := f.log.logger(a.stderr)
		if err != nil {
			return err
		}
		f.Nodes = a.nodesOr(f.Nodes)
		f.Insecure = a.tls.insecure
		f.Credentials, err = a.tls.server(cmd.Context(), log, auth.Participant.Named(f.Name), []string{f.MetricsListen}, f.Nodes)
		if err == nil {
			err = f.run(cmd.Context(), log, open)
		}
		if err != nil {
			return fmt.Errorf("participant %s: %w", f.Name, err)
		}
		return nil
	}
}

func (f *participantFlags) run(ctx context.Context, log hclog.Logger, open openFunc) (err error) {
	if f.hasDataDir {
		if err := os.MkdirAll(f.dataDir, 0o700); err != nil {
			return fmt.Errorf("--data-dir: %w", err)
		}
	}
	rm, err := openResource(ctx, log, open)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, rm.Close()) }()
	tuneGC()
	f.ResourceManager, f.Logger, f.Version = rm, log, node.Version()
	err = participant.Serve(ctx, f.Service)
	if rpc.ReasonOf(err) == rpc.ReasonInvalidArgument {
		return &usageError{err}
	}
	return err
}

func (f *participantFlags) check() error {
	_, err := f.log.logger(io.Discard)
	errs := []error{
		err,
		fsm.CheckParticipant("--name", f.Name),
		alerting.CheckRepeat("--alert-repeat", f.AlertRepeat),
		checkDuration("--alert-after", f.AlertAfter),
		checkDuration("--forget-every", f.ForgetEvery),
	}
	if f.hasDataDir && f.dataDir == "" {
		errs = append(errs, errors.New("--data-dir: specify the participant's data directory"))
	}
	if f.AlertWebhook != "" {
		errs = append(errs, alerting.CheckWebhook("--alert-webhook", f.AlertWebhook))
	}
	for _, address := range f.Nodes {
		errs = append(errs, rpc.CheckAddress("--nodes", strings.TrimSpace(address)))
	}
	if f.Advertise != "" {
		errs = append(errs, rpc.CheckAddress("--advertise", f.Advertise))
	}
	if err := errors.Join(errs...); err != nil {
		return &usageError{err}
	}
	return nil
}

func checkDuration(flag string, d time.Duration) error {
	if d < 10*time.Millisecond || d > time.Hour {
		return fmt.Errorf("%s: 10ms to 1h, got %s", flag, d)
	}
	return nil
}

// openResource calls open and retries transient errors every second, so that a participant can be started
// before its database.
func openResource(ctx context.Context, log hclog.Logger, open openFunc) (resource, error) {
	previous := ""
	for {
		store, err := open(ctx, log)
		if err == nil || !participant.IsTransient(err) || ctx.Err() != nil {
			return store, err
		}
		if text := err.Error(); text != previous {
			previous = text
			log.Warn("the database is not available yet; retrying", "error", err)
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return nil, err
		}
	}
}

// dsnVariable holds the default of --dsn. Unlike the command line, it is hidden from other users.
const dsnVariable = "CONCORDAT_DSN"

// passwordFileVariable holds the default of --password-file.
const passwordFileVariable = "CONCORDAT_PASSWORD_FILE"

// sqlFlags are the flags of the PostgreSQL and MySQL participants.
type sqlFlags struct {
	*participantFlags
	dsn          string
	passwordFile string
	maxBranches  int
	printSchema  bool
}

func newSQLFlags(a *app, cmd *cobra.Command, example string) *sqlFlags {
	f := &sqlFlags{participantFlags: newParticipantFlags(a, cmd)}
	flags := cmd.Flags()
	flags.StringVar(&f.dsn, "dsn", "", "database connection string, "+example+"; with a password, set it in $"+dsnVariable+" or in the file of --config")
	flags.StringVar(&f.passwordFile, "password-file", "", "file with the database password, reread for every new connection to allow rotation (default: $"+passwordFileVariable+", else the password in the DSN)")
	flags.IntVar(&f.maxBranches, "max-branches", 16, "maximum number of branches to execute concurrently, each on its own database connection")
	flags.BoolVar(&f.printSchema, "print-schema", false, "print the SQL that creates the participant's tables, for an administrator to run, and exit")
	secret(flags, "dsn", withPassword)
	commandLineOnly(flags, "print-schema")
	cmd.PreRunE = func(*cobra.Command, []string) error { return f.check() }
	return f
}

// runE is like participantFlags.runE, but only prints the schema if --print-schema is set.
func (f *sqlFlags) runE(a *app, schema []string, open openFunc) func(*cobra.Command, []string) error {
	serve := f.participantFlags.runE(a, open)
	return func(cmd *cobra.Command, args []string) error {
		if f.printSchema {
			_, err := fmt.Fprintln(a.stdout, strings.Join(schema, ";\n")+";")
			return err
		}
		return serve(cmd, args)
	}
}

func (f *sqlFlags) check() error {
	if f.printSchema {
		return nil
	}
	if err := f.participantFlags.check(); err != nil {
		return err
	}
	if f.maxBranches < 1 || f.maxBranches > 10_000 {
		return usageErrorf("--max-branches: 1 to 10000, got %d", f.maxBranches)
	}
	if f.dsn == "" {
		return usageErrorf("--dsn (or %s): specify the database", dsnVariable)
	}
	if f.passwordFile != "" {
		if _, err := readPassword(f.passwordFile); err != nil {
			return &usageError{fmt.Errorf("--password-file (or %s): %w", passwordFileVariable, err)}
		}
	}
	return nil
}

// password returns a function that reads the password file, or nil if there is none.
func (f *sqlFlags) password() func(context.Context) (string, error) {
	if f.passwordFile == "" {
		return nil
	}
	return func(context.Context) (string, error) { return readPassword(f.passwordFile) }
}

// readPassword returns the content of a file without trailing newlines.
func readPassword(file string) (string, error) {
	content, err := os.ReadFile(file)
	if err != nil {
		return "", err
	}
	password := strings.TrimRight(string(content), "\r\n")
	if password == "" {
		return "", fmt.Errorf("%s is empty; it must contain the password", file)
	}
	return password, nil
}

func newParticipantPostgresCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "postgres --name NAME --dsn URL --listen host:port",
		Short: "Run a participant for a PostgreSQL database",
		Long: `Run a participant for a PostgreSQL database (14 or newer, with max_prepared_transactions
above 0). The payload of a branch lists SQL statements. "rows" is the number of rows that
a statement must affect or return. Returned rows are the result of the branch.
  {"statements": [{"sql": "UPDATE acct SET balance = balance - $1 WHERE id = $2", "args": [30, "ann"], "rows": 1}]}

The participant records committed branches in tables that it creates in the schema
concordat. All endpoints of a participant must use the same role. Connect to PostgreSQL
directly, or through a pooler in session mode.

` + restoreHelp,
		Example: `  CONCORDAT_DSN=postgres://bank:secret@127.0.0.1:5432/bank concordat participant postgres --name payments \
      --listen 127.0.0.1:7302 --nodes 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
  concordat participant postgres --print-schema`,
	}
	f := newSQLFlags(a, cmd, "postgres://USER:PASSWORD@HOST:PORT/DATABASE")
	cmd.RunE = f.runE(a, postgres.Schema, func(ctx context.Context, log hclog.Logger) (resource, error) {
		store, err := postgres.Open(ctx, postgres.Options{
			Name: f.Name, DSN: f.dsn, Password: f.password(), NewIncarnation: f.newIncarnation, MaxBranches: f.maxBranches, Logger: log.Named("postgres"),
		})
		return postgresResource{store}, err
	})
	return cmd
}

// postgresResource adapts postgres.Store to io.Closer.
type postgresResource struct{ *postgres.Store }

func (r postgresResource) Close() error {
	r.Store.Close()
	return nil
}

func newParticipantMySQLCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "mysql --name NAME --dsn DSN --listen host:port",
		Short: "Run a participant for a MariaDB or MySQL database",
		Long: `Run a participant for a MariaDB (10.5 or newer, without Galera) or MySQL (5.7.7 or newer)
database. The payload of a branch lists SQL statements. "rows" is the number of rows that
a statement must affect or return. Returned rows are the result of the branch.
  {"statements": [{"sql": "UPDATE acct SET balance = balance - ? WHERE id = ?", "args": [30, "ann"], "rows": 1}]}

The participant records its branches in four tables named concordat_…. Its user
needs the privileges to create and write them, and PROCESS. All endpoints of a participant
must use the same user. Do not connect through a pooler: on MariaDB a prepared branch keeps
its connection until it is settled. Branches cannot use non-transactional engines like MyISAM.

` + restoreHelp,
		Example: `  CONCORDAT_DSN='bank:secret@tcp(127.0.0.1:3306)/bank' concordat participant mysql --name payments \
      --listen 127.0.0.1:7303 --nodes 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
  concordat participant mysql --print-schema`,
	}
	f := newSQLFlags(a, cmd, "USER:PASSWORD@tcp(HOST:PORT)/DATABASE")
	cmd.RunE = f.runE(a, mysql.Schema, func(ctx context.Context, log hclog.Logger) (resource, error) {
		return mysql.Open(ctx, mysql.Options{
			Name: f.Name, DSN: f.dsn, Password: f.password(), NewIncarnation: f.newIncarnation, MaxBranches: f.maxBranches, Logger: log.Named("mysql"),
		})
	})
	return cmd
}

const (
	// httpStore is the journal's directory within the data directory.
	httpStore = "http"
	// secretVariable holds the secret if --secret-file is not set.
	secretVariable = "CONCORDAT_HTTP_SECRET"
)

func newParticipantHTTPCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "http --name NAME --url URL --data-dir DIR --secret-file FILE --listen host:port",
		Short: "Run a participant for an HTTP service that implements try, confirm and cancel",
		Long: `Run a participant for an HTTP service written in any language. The service makes a
reservation in try, finalizes it in confirm and releases it in cancel. Each call is a
POST to a path under --url, signed with the secret. The participant's journal ensures
that every reservation is confirmed or canceled, even after crashes. Run only one
process per name, and keep its --data-dir.

` + backupHelp + restoreHelp,
		Example: `  concordat participant http --name seats --url http://127.0.0.1:8080 --data-dir data/seats-agent \
      --secret-file seats.secret --listen 127.0.0.1:7301 \
      --nodes 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003`,
	}
	f := newParticipantFlags(a, cmd)
	f.dataDirFlag(cmd)
	serviceURL := cmd.Flags().String("url", "", "base URL of the service, to which /try, /confirm and /cancel are appended")
	plain := cmd.Flags().Bool("allow-plain-http", false, "allow an unencrypted --url on another machine")
	secretFile := cmd.Flags().String("secret-file", "", "file with the secret that signs calls to the service, at least 16 bytes (default: the secret itself, from $"+secretVariable+")")
	secretText := cmd.Flags().String("http-secret", "", "the secret, if --secret-file is not set")
	secret(cmd.Flags(), "http-secret", ".")
	hide(cmd.Flags(), "http-secret")
	var o tcc.Options
	cmd.PreRunE = func(*cobra.Command, []string) (err error) {
		if err := f.check(); err != nil {
			return err
		}
		o = tcc.Options{Name: f.Name, URL: *serviceURL, NewIncarnation: f.newIncarnation}
		if o.Secret, err = readSecret(*secretFile, *secretText); err != nil {
			return err
		}
		if err := checkService(o, *plain || a.tls.insecure); err != nil {
			return usageErrorf("--url: %w", err)
		}
		return nil
	}
	cmd.RunE = f.runE(a, func(_ context.Context, log hclog.Logger) (resource, error) {
		o.Logger = log.Named("http")
		return tcc.Open(filepath.Join(f.dataDir, httpStore), o)
	})
	return cmd
}

func readSecret(file, text string) (tcc.Secret, error) {
	if file != "" {
		secret, err := tcc.ReadSecret(file)
		if err != nil {
			return secret, &usageError{fmt.Errorf("--secret-file: %w", err)}
		}
		return secret, nil
	}
	if text == "" {
		return tcc.Secret{}, usageErrorf("--secret-file (or %s): specify the secret that signs the calls", secretVariable)
	}
	secret, err := tcc.NewSecret([]byte(text))
	if err != nil {
		return secret, usageErrorf("%s: %w", secretVariable, err)
	}
	return secret, nil
}

// checkService validates o. Unless plain is set, it rejects plain HTTP to another machine: calls are signed
// but not encrypted.
func checkService(o tcc.Options, plain bool) error {
	if o.URL == "" {
		return errors.New("specify the base URL of the service")
	}
	if err := o.Validate(); err != nil {
		return err
	}
	u, err := url.Parse(o.URL)
	if err != nil {
		return err
	}
	ip := net.ParseIP(u.Hostname())
	if u.Scheme == "http" && !plain && u.Hostname() != "localhost" && (ip == nil || !ip.IsLoopback()) {
		return fmt.Errorf("%s may be another machine, and http is not encrypted: use https, or --allow-plain-http", u.Host)
	}
	return nil
}
