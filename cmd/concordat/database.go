package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/agentspec"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dbadmin"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/owner"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/participant/schema"
)

func newDatabaseCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "database",
		Short:   "Check, set up, drain or detach a PostgreSQL, MySQL or MariaDB (experimental) database",
		Example: "  concordat database setup --admin-dsn postgres:///bank --app-user bank --agent-password-file agent.password",
	}, newDatabaseCheckCommand(a), newDatabaseSetupCommand(a), newDatabaseDrainCommand(a), newDatabaseRemoveCommand(a))
}

// asAdministrator adds --admin-dsn to cmd, makes it call run with a session, and returns it.
func asAdministrator(cmd *cobra.Command, run func(context.Context, schema.Admin) error) *cobra.Command {
	dsn := cmd.Flags().String("admin-dsn", "", "an administrator's connection string for the application's database, not through a pooler: "+dbadmin.DSNForms+"; with a password, set it in $CONCORDAT_ADMIN_DSN")
	config.Setting(cmd.Flags(), "admin-dsn")
	config.Secret(cmd.Flags(), "admin-dsn", config.WithPassword)

	cmd.RunE = func(*cobra.Command, []string) error {
		if *dsn == "" {
			return usageErrorf("--admin-dsn (or CONCORDAT_ADMIN_DSN) is required: specify the database as %s", dbadmin.DSNForms)
		}
		admin, err := dbadmin.Connect(cmd.Context(), *dsn)
		if err != nil {
			return err
		}
		defer admin.Close()
		return run(cmd.Context(), admin)
	}
	return cmd
}

// databaseSetup is one run of 'concordat database setup'.
type databaseSetup struct {
	*app
	flags        *pflag.FlagSet
	options      schema.Options
	settings     []string // NAME=SCOPE
	passwordFile string
	printSQL     bool
}

func newDatabaseSetupCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "setup --admin-dsn DSN --app-user NAME --agent-password-file FILE",
		Short: "Create or upgrade Concordat's roles, grants, tables and routines in a database",
		Long: `Check a database, then create the agent's user, the grants, and Concordat's tables and
routines. If a check fails, report all problems and change nothing. The database and the
applications' users must exist. Agents never change a schema, so run this before they start.

The objects are in the schema concordat (PostgreSQL), or in a second database named
concordat_DATABASE (MariaDB and MySQL). Your own tables are not touched.

A database has one participant, named by the first agent that connects. An agent with
another name is refused, unless you have added that name with --participant.

Setup runs the checks of 'concordat database check', and prints their findings. A first
setup refuses those that can silently break atomicity, until you name them with --accept.
In MariaDB and MySQL, the agents cannot see stored code, so rerun setup after any migration
that changes it.

Rerun the command to add another application, or to upgrade the schema before you upgrade
agents and libraries. It never downgrades a schema, and never changes a password.`,
		Example: `  concordat database setup --admin-dsn postgres:///bank --app-user bank --agent-password-file agent.password
  concordat database setup --admin-dsn 'root@unix(/run/mysqld/mysqld.sock)/shop' --app-user shop \
      --agent-password-file agent.password --print-sql`,
	}
	flags := cmd.Flags()
	s := &databaseSetup{app: a, flags: flags}
	flags.StringArrayVar(&s.options.AppUsers, "app-user", nil, "`name` of an application's user or role that may take part in interactive transactions; repeatable")
	flags.StringVar(&s.options.AgentUser, "agent-user", schema.DefaultAgentUser, "`name` of the agent's user, which is created if it is missing; for MariaDB and MySQL also NAME@HOST")
	flags.StringVar(&s.passwordFile, "agent-password-file", "", "`file` with the password for a new agent's user; a missing file is created with a random password")
	flags.StringArrayVar(&s.options.Participants, "participant", nil, "`name` of a participant to add to the database; repeatable (default: the name of the first agent that connects)")
	flags.StringArrayVar(&s.settings, "setting", nil, "`NAME=SCOPE` of a PostgreSQL setting that functions or triggers change: transaction (as by SET LOCAL) or session (as by SET); repeatable")
	flags.StringArrayVar(&s.options.Accept, "accept", nil, "`name` of a finding to accept for the objects that it has now, as 'concordat database check' shows it; stored in the database; repeatable")
	flags.BoolVar(&s.printSQL, "print-sql", false, "check the database, and print the SQL for psql, mariadb or mysql instead of running it")
	flags.BoolVar(&s.options.AllowPublished, "allow-published", false, "proceed even if a PostgreSQL publication will include Concordat's tables; first set up each subscribing database, and exclude the schema concordat in tools such as Debezium")
	flags.StringArrayVar(&s.options.AllowUntestedMariaDB, "allow-untested-mariadb", nil, "release `series` of MariaDB, such as 12.3, to allow although it is untested and may lose writes; stored in the database; repeatable")
	flags.BoolVar(&s.options.AllowExperimentalMariaDB, "allow-experimental-mariadb", false, "accept that MariaDB is experimental, and that schema changes without precautions can lose committed writes; stored in the database")
	return asAdministrator(cmd, s.run)
}

func (s *databaseSetup) run(ctx context.Context, admin schema.Admin) error {
	if s.options.AgentUser == "" {
		return usageErrorf("--agent-user must not be empty")
	}

	s.options.Settings = map[string]string{}
	for _, declaration := range s.settings {
		name, scope, _ := strings.Cut(strings.ToLower(declaration), "=")
		s.options.Settings[name] = scope
	}

	generated, err := s.choosePassword()
	if err != nil {
		return usageErrorf("--agent-password-file: %w", err)
	}

	plan, err := admin.Plan(ctx, s.options)
	if err != nil {
		return err
	}
	if plan.Err() == nil && generated && !plan.CreatesAgent {
		plan.Require(false, "the user %s exists and keeps its password, but its password file is missing: name the file of the first setup, or leave out --agent-password-file",
			s.options.AgentUser)
	}
	for _, warning := range plan.Warnings {
		fmt.Fprint(s.stderr, line("warning: %s", warning))
	}
	if err := plan.Err(); err != nil {
		if unnamed, ok := errors.AsType[*schema.UnnamedApplications](err); ok {
			return fmt.Errorf("%w\n%s", err, s.adviceToRepeat("To admit all of them", "app-user", unnamed.Roles))
		}
		if unaccepted, ok := errors.AsType[*schema.UnacceptedFindings](err); ok {
			return fmt.Errorf("%w\n%s", err, s.adviceToRepeat("To accept all of these findings", "accept", unaccepted.Names()))
		}
		return err
	}

	s.printOwners(plan)

	// Write the file first, so that a failure cannot leave a user whose password nobody knows.
	if generated {
		if err := datadir.ReplaceFile(s.passwordFile, []byte(s.options.AgentPassword+"\n")); err != nil {
			return fmt.Errorf("--agent-password-file: cannot write it: %w", errors.Unwrap(err)) // the path may be a misplaced password
		}
		fmt.Fprint(s.stderr, line("Wrote a new password to %s.", s.passwordFile))
	}

	if s.printSQL {
		header := line("-- Run this in the database %s, and only while its schema version is %d (0: not set up).", plan.Database, plan.From)
		if plan.CreatesAgent {
			header.line("-- Keep this script secret: it sets the agent's password.")
		}
		_, err := fmt.Fprint(s.stdout, header, plan.Script)
		return err
	}

	if err := admin.Apply(ctx, plan); err != nil {
		return err
	}
	if plan.From > 0 && plan.From < plan.To {
		fmt.Fprint(s.stderr, line("Migrated the schema from version %d to %d.", plan.From, plan.To))
	}
	password := "that it already had"
	if plan.CreatesAgent {
		password = "in " + s.passwordFile
	}
	_, err = fmt.Fprint(s.stdout, line("Database %s is set up, with schema version %d.", plan.Database, plan.To).
		line("Agents connect as %s, with the password %s.", s.options.AgentUser, password))
	return err
}

// adviceToRepeat returns the command that was run, with further values of a flag.
func (s *databaseSetup) adviceToRepeat(purpose, flag string, added []string) string {
	words := []string{"concordat database setup"}
	s.flags.Visit(func(f *pflag.Flag) { // only those of the command line, which has no password
		values := []string{f.Value.String()}
		if list, ok := f.Value.(pflag.SliceValue); ok {
			values = list.GetSlice()
		}
		for _, value := range values {
			words = append(words, "--"+f.Name+"="+shell.Quote(value))
		}
	})
	for _, value := range added {
		words = append(words, "--"+flag+"="+shell.Quote(value))
	}

	intro := purpose + ", run:"
	if !slices.ContainsFunc(words, func(word string) bool { return strings.HasPrefix(word, "--admin-dsn=") }) {
		intro = purpose + ", run this with the same CONCORDAT_ADMIN_DSN:"
	}
	return intro + "\n  " + explain.Printable(strings.Join(words, " "))
}

// printOwners names the clusters that already use the database. Setup does not know the cluster for which it is run, so
// only the administrator can tell whether that is a mistake.
func (s *databaseSetup) printOwners(plan *schema.Plan) {
	owners := new(text)
	for _, participant := range slices.Sorted(maps.Keys(plan.Clusters)) {
		if cluster := plan.Clusters[participant]; cluster != "" {
			owners.line("Database %s belongs to cluster %s, as its participant %s.", plan.Database, cluster, participant)
		}
	}

	if owners.String() != "" {
		fmt.Fprint(s.stderr, owners.line("'concordat cluster status -o json' shows a cluster's id. If that is your cluster, nothing needs to be done. To move the database to another one, run 'concordat database remove' and repeat the setup."))
	}
}

// choosePassword reads the password file, or generates a password if the file is missing.
func (s *databaseSetup) choosePassword() (generated bool, err error) {
	if s.passwordFile == "" {
		return false, nil
	}

	if err := owner.CheckLinks(s.passwordFile); err != nil {
		return false, err
	}
	s.options.AgentPassword, err = agentspec.ReadPassword(s.passwordFile)
	if errors.Is(err, fs.ErrNotExist) {
		s.options.AgentPassword = rand.Text() + "-c1" // password policies require every class of character
		return true, nil
	}
	s.options.VerifyPassword = s.options.AgentPassword != ""
	return false, err
}

func newDatabaseRemoveCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove --admin-dsn DSN",
		Short: "Drain a database and uninstall Concordat's objects",
		Long: `Make the database refuse new branches, wait until its agent has settled the prepared ones,
and drop Concordat's tables, routines and grants. The roles that setup creates by default
are dropped too, unless another database uses them. Your own tables are not touched.

Keep the agent running until this command ends. Then stop it, or remove the database from
--databases-file, and run 'concordat participants remove NAME'. If branches are left and no
agent is connected, the command fails instead of waiting.`,
		Example: "  concordat database remove --admin-dsn postgres:///bank",
	}
	wait := cmd.Flags().Duration("wait", 3*time.Minute, "how long to wait for the open branches")
	force := cmd.Flags().Bool("force", false, "if the cluster is permanently lost: roll back prepared branches, even if other databases have committed their part")
	return asAdministrator(cmd, func(ctx context.Context, admin schema.Admin) error {
		notice := time.AfterFunc(5*time.Second, func() {
			fmt.Fprint(a.stderr, line("Waiting up to %s for the agent to settle its branches and delete their markers. %s", *wait, schema.MarkersAfterRecovery))
		})
		defer notice.Stop()

		if err := schema.Remove(ctx, admin, *wait, *force); err != nil {
			return err
		}
		_, err := fmt.Fprintln(a.stdout, "Concordat is removed from the database. Delete its entry from each node's --databases-file and reload the nodes (SIGHUP), "+
			"or stop its separate agents. Then run 'concordat participants remove NAME'.")
		return err
	})
}
