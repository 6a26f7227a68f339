package main

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dbadmin"
	"github.com/concordat-tx/concordat/participant/schema"
)

func newDatabaseCheckCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check --dsn DSN",
		Short: "Find out whether a database fits Concordat, without changing it",
		Long: `Search a database's catalog and its server's settings for what must change before setup,
what can silently give wrong data, and what will be refused at run time. The command needs
no cluster, no setup and no superuser. It only reads, and waits at most a second for a lock,
so it is safe on a production server.

It cannot see the application's own statements. It lists what else it could not check, such
as dynamic SQL, and objects that the account may not read. Long lists of objects are
shortened, except in JSON.

Exit status: 0 no findings; 5 only warnings; 6 setup would refuse the database; otherwise
1 if a check could not run, for example for lack of a privilege. Accepted findings do not count.`,
		Example: `  concordat database check --dsn 'postgres://bank_app@db.internal/bank?sslmode=require'
  concordat database check --dsn 'root@unix(/run/mysqld/mysqld.sock)/shop' -o json`,
	}
	flags := cmd.Flags()
	dsn := flags.String("dsn", "", "connection string for the application's database, not through a pooler: "+dbadmin.DSNForms+"; with a password, set it in $CONCORDAT_DSN")
	config.Setting(flags, "dsn")
	config.Secret(flags, "dsn", config.WithPassword)
	deadline := flags.Duration("deadline", schema.CheckTimeout, "how long the command may take")

	return a.printing(cmd, func([]string) (*output, error) {
		if *dsn == "" {
			return nil, usageErrorf("--dsn (or CONCORDAT_DSN) is required: specify the database as %s", dbadmin.DSNForms)
		}
		if *deadline <= 0 {
			return nil, usageErrorf("--deadline must be positive, got %s", *deadline)
		}

		ctx, cancel := context.WithTimeout(cmd.Context(), *deadline)
		defer cancel()
		admin, err := dbadmin.Connect(ctx, *dsn)
		if err != nil {
			return nil, err
		}
		defer admin.Close()
		return databaseCheckOutput(admin.Check(ctx)), nil
	})
}

// databaseCheck is the JSON form of a report. The field comments appear in docs/reference/json.md.
type databaseCheck struct {
	Database string           `json:"database"`
	Server   string           `json:"server"`   // The product and its version.
	Account  string           `json:"account"`  // Who ran the checks.
	Result   string           `json:"result"`   // no_findings, warnings, unfit or incomplete, as in the exit status.
	Findings []schema.Finding `json:"findings"` // Most severe first. The last one is always about the application's statements.
	Passed   []string         `json:"passed"`   // The subjects of the checks that ran completely, and found nothing.
}

// findingGroups are the sections of the report.
var findingGroups = []struct {
	title      string
	categories []schema.Category
}{
	{"Must change before setup", []schema.Category{schema.Blocker}},
	{"Can silently give wrong data", []schema.Category{schema.WrongData}},
	{"Will be refused at run time", []schema.Category{schema.Refused}},
	{"Other warnings", []schema.Category{schema.Other}},
	{"Accepted", []schema.Category{schema.Accepted}},
	{"Not checked", []schema.Category{schema.NotRun, schema.NotReadable, schema.NotAnalyzed}},
}

// applicationStatements ends every report, so that none claims more than the catalog can show.
var applicationStatements = schema.Finding{
	Category: schema.NotAnalyzed, Subject: "the application's own statements",
	Consequence: "they are not in the catalog, and neither is what they call in extensions",
	Fix:         "review each route with the checklist",
	Page:        schema.Manual("guides/existing-code.md"),
}

func databaseCheckOutput(report schema.Report) *output {
	findings := report.Findings
	findings.Add(applicationStatements)

	result := databaseCheck{Database: report.Database, Server: report.Server, Account: report.Account, Passed: []string{}}
	for _, f := range findings.In(schema.Passed) {
		result.Passed = append(result.Passed, f.Subject)
	}

	t := line("Database %s on %s, checked as %s.", report.Database, report.Server, report.Account)
	for _, group := range findingGroups {
		members := findings.In(group.categories...)
		if len(members) > 0 {
			t.line("\n%s:", group.title)
		}
		for _, f := range members {
			addFinding(t, f)
			f.Objects = append([]string{}, f.Objects...) // nil would be null in JSON
			f.Tables = append([]string{}, f.Tables...)
			result.Findings = append(result.Findings, f)
		}
	}

	blockers := len(findings.In(schema.Blocker))
	warnings := len(findings.In(schema.WrongData, schema.Refused, schema.Other))
	if unaccepted := len(findings.Unaccepted()); unaccepted > 0 && !report.IsSetUp {
		blockers += unaccepted
		warnings -= unaccepted
	}
	isIncomplete := len(findings.In(schema.NotRun, schema.NotReadable)) > 0

	out := &output{lines: mapped(result.Findings, jsonValue), text: t}
	switch {
	case blockers > 0:
		result.Result = "unfit"
		out.err = statusError{errReported, exitUnfit}
		t.line("\nSetup would refuse this database: %s, and %s.", counted(blockers, "required change"), counted(warnings, "warning"))
	case isIncomplete:
		result.Result = "incomplete"
		out.err = errReported
		t.line("\nSome checks could not run. The others gave %s.", counted(warnings, "warning"))
	case warnings > 0:
		result.Result = "warnings"
		out.err = statusError{errReported, exitWarnings}
		t.line("\nNothing must change before setup, but review the %s.", counted(warnings, "warning"))
	default:
		result.Result = "no_findings"
		t.line("\nNo findings in what could be checked.")
	}
	out.value = result
	return out
}

func addFinding(t *text, f schema.Finding) {
	const namedObjects = 3
	objects := f.ListObjects(namedObjects)

	t.line("  %s%s", f.Subject, when(objects != "", ": "+objects))
	t.line("    %s.", strings.TrimSuffix(f.Consequence, "."))
	if f.Category != schema.Accepted {
		t.line("    Fix: %s", f.Advice())
	}
}
