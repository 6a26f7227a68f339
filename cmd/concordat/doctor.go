package main

import (
	"context"
	"slices"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/clusterstatus"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/doctor"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newDoctorCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Check nodes, participants and their databases, and suggest fixes",
		Long: `Check every node, every participant and its database, and print each problem with a
suggested fix. The command changes nothing.

FINE means that a check passed (shown only with --all). ADVICE marks something that
works but may fail later or under load. BROKEN marks something that fails or is unsafe,
including every critical alert. UNKNOWN marks what an agent may not read, such as the
triggers of a MySQL database, or cannot analyze.

A check that runs out of time is reported as ADVICE, with the words "was not checked".
The checks of a database get a tenth of --deadline, and at least 3 s. A database with
thousands of schemas may need more.

Exit status: 0 nothing is BROKEN; 1 something is BROKEN; 4 no node responds.`,
		Example: `  concordat doctor
  concordat doctor --all -o json`,
	}
	all := cmd.Flags().Bool("all", false, "also show the checks that passed")
	return a.diagnostic(cmd, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		s, err := clusterstatus.New(c.StatusAll(ctx))
		if err != nil {
			return nil, err
		}
		creds, err := a.clientCredentials()
		if err != nil {
			return nil, err
		}
		return findingsOutput(doctor.Examine(ctx, c, s, creds), *all), nil
	})
}

// findingsOutput lists the findings, most severe first. It omits FINE findings unless all is set.
func findingsOutput(list []doctor.Finding, all bool) *output {
	out := &output{lines: []any{}, text: new(text)}
	for _, level := range []string{doctor.Broken, doctor.Advice, doctor.Unknown, doctor.Fine} {
		for _, f := range list {
			if f.Level != level || level == doctor.Fine && !all {
				continue
			}
			out.lines = append(out.lines, f)
			out.text.line("%-6s  %s, %s: %s", f.Level, f.About, f.Subject, f.Message)
			out.text.lines("        %s", f.Fix)
			if level == doctor.Broken {
				out.err = errReported
			}
		}
	}

	isProblem := func(f doctor.Finding) bool { return f.Level == doctor.Broken || f.Level == doctor.Advice }
	if !all && !slices.ContainsFunc(list, isProblem) {
		out.text.line("No problems found in %d checks.", len(list)-len(out.lines))
	}
	out.value = object{"findings": out.lines, "looked_at": len(list)}
	return out
}
