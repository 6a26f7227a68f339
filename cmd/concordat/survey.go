package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/subprocess"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/survey"
)

func newSurveyCommand(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "survey -- COMMAND [ARGUMENT...]",
		Short: "Run an application's tests, and list the code that does not fit a distributed transaction",
		Long: `Run COMMAND, which runs the application's own tests in the library's test mode. The
middleware then runs each test request in a transaction. This needs no cluster.

The report lists each operation that the library refused, and each committed write that an
error status discarded, with its route, line, count and remedy. It also lists the queries
that follow a table by id or timestamp. COMMAND's output goes to standard error. Its exit
status is ignored, because a refusal can make a test fail.

The exit status is 0 without findings, 5 with findings, and 1 if no request was surveyed.
See
https://github.com/concordat-tx/concordat/blob/main/docs/guides/survey.md`,
		Example: `  concordat survey -- pytest
  concordat survey -- mvn test`,
		Args: commandAfterDash,
		RunE: func(cmd *cobra.Command, command []string) error {
			if err := checkCommand(command); err != nil {
				return err
			}
			report, status, err := a.survey(cmd.Context(), command)
			switch {
			case err != nil:
				return err
			case report.Requests == 0:
				return fmt.Errorf("no request was surveyed, and the command exited with status %d. The tests must enable test mode, send requests "+
					"through the library's middleware, and inherit the variable %s", status, config.SurveyVariable)
			}

			if _, err := fmt.Fprint(a.stdout, surveyText(report, status)); err != nil || report.Count() == 0 {
				return err
			}
			return statusError{errReported, exitWarnings}
		},
	}
}

// survey runs the command, and returns its findings and its exit status.
func (a *app) survey(ctx context.Context, command []string) (_ survey.Report, status int, err error) {
	records, err := os.CreateTemp("", "concordat-survey-")
	if err != nil {
		return survey.Report{}, 0, err
	}
	defer func() { err = errors.Join(err, records.Close(), os.Remove(records.Name())) }()

	path, err := filepath.Abs(records.Name()) // a test may change its directory
	if err != nil {
		return survey.Report{}, 0, err
	}
	tests := subprocess.Command{Args: command, Env: []string{config.SurveyVariable + "=" + path}, Stdin: a.stdin, Stdout: a.stderr, Stderr: a.stderr}
	if status, err = tests.Run(ctx); err != nil {
		return survey.Report{}, 0, err
	}
	report, err := survey.Read(records)
	return report, status, err
}

const (
	remedyForDiscardedWrites = `
Discarded write: the handler committed a write and then failed, which in a transaction rolls the write back. After a
4xx status, the caller also cannot commit. If the write must survive, make it outside work. If it may be lost, give the
route the option to discard declined writes. See docs/reference/errors.md#write-before-decline`

	remedyForFollowers = `
Follows a table: each of these queries seeks the highest or the next ids or timestamps of a table that requests write.
A distributed transaction's rows can appear after later ones. If the application keeps that value to continue from, as
a poller, an export, a cache or an ETag does, it skips those rows for good: see item 11 of docs/guides/existing-code.md.
Pagination looks the same, but its value comes from the client's last page, and the next listing starts over. That needs
no change. Neither does a request that reads the highest number only to insert the next.`

	limitsOfASurvey = `
The survey cannot see:
  - code that the tests do not reach through the middleware, or that follows a request's first refusal
  - side effects outside the database, such as email, files and caches
  - what the called services do, or a second call to this service
  - other programs that follow your tables
  - locks, timeouts and what stored code does, or MySQL's snapshots if the tests use another database
  - a thread that cannot be traced to a request, or the commits in a @Transactional test of Spring
Also review each route against docs/guides/existing-code.md.`
)

func surveyText(r survey.Report, status int) *text {
	t := line("Surveyed %s to %s, of which %d used a wrapped pool. The command exited with status %d.",
		counted(r.Requests, "request"), counted(r.Routes, "route"), r.WithDatabase, status)

	directory, _ := os.Getwd() // without it, the paths stay absolute
	at := func(site string) string {
		if directory != "" {
			site = strings.TrimPrefix(site, directory+string(filepath.Separator))
		}
		return when(site != "", ", at "+site)
	}

	for i, f := range r.Findings {
		switch {
		case i > 0 && f.Message == r.Findings[i-1].Message:
		case f.Message == "":
			t.line(remedyForDiscardedWrites)
		default:
			t.line("\nRefused: %s", f.Message)
		}

		t.line("  %s to %s%s%s", counted(f.Requests, "request"), f.Route, when(f.Status != 0, fmt.Sprint(", status ", f.Status)), at(f.Site))
	}

	if len(r.Followers) > 0 {
		t.line(remedyForFollowers)
	}
	for _, f := range r.Followers {
		t.line("  %s by %s%s", f.Table, f.Column, at(f.Site)).line("    %s", f.Excerpt())
	}
	return t.line(limitsOfASurvey).line("\nThe survey has %s.", counted(r.Count(), "finding"))
}
