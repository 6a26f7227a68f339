package main

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
)

func newConfigCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "config",
		Short: "Check and print the configuration of a command",
		Long: `A setting such as --data-dir is read from these sources, in order of precedence: the flag,
the environment variable CONCORDAT_DATA_DIR, the key data-dir in the YAML file given by
--config (or CONCORDAT_CONFIG), and the default. All flags of 'server' and 'agent' are
settings, except one-time actions. For other commands, the settings are the connection
flags, --id and --data-dir when restoring or recovering a node, and --otlp-endpoint for
'dev'. White space around a variable's value, or around the items of a list, is ignored.

Applications read CONCORDAT_CREDENTIALS too. To use different credentials for client
commands such as 'tx list', set CONCORDAT_OPERATOR_CREDENTIALS, which takes precedence.`,
		Example: "  concordat config check server --config n1.yaml",
	}, newConfigCheckCommand(a), newConfigPrintCommand(a))
}

func newConfigCheckCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check [COMMAND [its flags]]",
		Short: "Validate a command's configuration without running it",
		Long: `Check the flags, environment variables and configuration file of COMMAND (default: server)
as it would at startup. The check does not open ports, data directories or databases, so
it is safe while the process is running. The exit status is 2 if the configuration is
invalid.`,
		Example: `  concordat config check server --config n1.yaml
  concordat config check agent postgres --config payments.yaml`,
	}
	inspect := a.inspector(cmd)
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		target, args, err := inspect(args)
		if err == nil && target.PreRunE != nil {
			err = target.PreRunE(target, args)
		}
		if err == nil {
			err = usageError(errors.Join(a.checkNodes(), config.CheckListeners(target), prefixed("--credentials", config.CheckCredentials(target))))
		}
		if err != nil {
			return withSources(target, err)
		}
		_, err = fmt.Fprintf(a.stdout, "The configuration of '%s' is valid.\n", target.CommandPath())
		return err
	}
	return cmd
}

type printedSetting struct {
	Name   string `json:"name"`   // The name of the flag, and the key in the file.
	Value  string `json:"value"`  // As on the command line, or "(redacted)" if it can contain a secret.
	Source string `json:"source"` // "flag", the name of a variable, FILE:LINE or "default".
}

func newConfigPrintCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "print [COMMAND [its flags]]",
		Short: "Print the settings of a command and the source of each",
		Long: `Print every setting of COMMAND (default: server) with its value and its source. Values that
can contain a secret are redacted.`,
		Example: `  concordat config print server --config n1.yaml
  concordat config print -o json cluster status`,
	}
	inspect := a.inspector(cmd)
	return a.printing(cmd, func(args []string) (*output, error) {
		target, _, err := inspect(args)
		if err != nil {
			return nil, withSources(target, err)
		}
		var list []printedSetting
		t := table("SETTING", "SOURCE", "VALUE")
		for _, f := range config.SettingsOf(target) {
			s := printedSetting{f.Name, flagValue(f), config.SourceOf(f)}
			if s.Value != "" && config.IsSecret(f) {
				s.Value = "(redacted)"
			}
			if f.Changed || !f.Hidden {
				list = append(list, s)
				t.row(s.Name, s.Source, s.Value)
			}
		}
		return showList("settings", list, t), nil
	})
}

// inspector makes cmd accept a command line as its arguments. The function that it returns configures the command
// of that line, and returns it with its arguments. The command is never nil.
func (a *app) inspector(cmd *cobra.Command) func(args []string) (*cobra.Command, []string, error) {
	file := cmd.Flags().String("config", "", configUsage)
	cmd.Flags().SetInterspersed(false)
	cmd.Args = cobra.ArbitraryArgs
	return func(args []string) (*cobra.Command, []string, error) {
		if len(args) == 0 {
			args = []string{"server"}
		}
		target, rest, err := cmd.Root().Find(args)
		if err != nil || len(config.SettingsOf(target)) == 0 {
			return cmd, nil, usageErrorf("COMMAND must be a command that has settings, such as 'server' or 'agent kv', got %q", args[0])
		}
		if *file != "" {
			rest = append([]string{"--config", *file}, rest...)
		}
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		if output := cmd.Flags().Lookup("output"); output != nil { // -o may also follow COMMAND
			flags.AddFlag(output)
		}
		flags.AddFlagSet(target.Flags())
		if err = flags.Parse(rest); err == nil && config.IsDaemon(target) {
			err = target.ValidateArgs(flags.Args())
		}
		if err != nil {
			return target, nil, usageError(err)
		}
		return target, flags.Args(), a.configure(target)
	}
}
