// Package config fills in the flags of a command from environment variables and a YAML file.
package config

import (
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// A setting is a flag that an environment variable or the configuration file can also set. The flag definitions
// are the only schema, because a second one would repeat each flag's name, type, default and help. Viper is not used,
// because it does not report where a value came from. These annotations of a flag complete the schema.
const (
	settingKey = "setting" // "true", "false" or "node"; without it, only the flags of daemons are settings
	secretKey  = "secret"  // a pattern that matches the values that contain a secret
	sourceKey  = "source"  // the variable or FILE:LINE that set the flag
)

const (
	variablePrefix = "CONCORDAT_"
	// WithPassword matches a URL or connection string that contains a password or token.
	WithPassword = `(?i)^\s*([\w+]+://)?[^:/]*:([^/]|/[^/]).*@|(password|token)\s*=`
)

// Setting marks the named flags of a client command as settings. Its other flags are not: the CONCORDAT_ID of a node
// must not become the --id of 'tx submit'.
func Setting(flags *pflag.FlagSet, names ...string) { annotate(flags, settingKey, "true", names...) }

// NodeSetting marks flags that take their values from a node's settings. It is for commands that operate on a stopped node.
func NodeSetting(flags *pflag.FlagSet, names ...string) {
	annotate(flags, settingKey, "node", names...)
}

// CommandLineOnly marks flags of a daemon that request a one-time action. A setting would repeat it at every start.
func CommandLineOnly(flags *pflag.FlagSet, names ...string) {
	annotate(flags, settingKey, "false", names...)
}

// Secret marks a flag whose value is never printed. A value that matches pattern is refused on the command line.
func Secret(flags *pflag.FlagSet, name, pattern string) { annotate(flags, secretKey, pattern, name) }

// IsSecret reports whether the value of f must not be printed.
func IsSecret(f *pflag.Flag) bool { return annotation(f, secretKey) != "" }

func annotate(flags *pflag.FlagSet, key, value string, names ...string) {
	for _, name := range names {
		if err := flags.SetAnnotation(name, key, []string{value}); err != nil {
			panic(err)
		}
	}
}

func annotation(f *pflag.Flag, key string) string { return strings.Join(f.Annotations[key], "") }

// IsDaemon reports whether cmd runs a node or a participant.
func IsDaemon(cmd *cobra.Command) bool {
	return cmd.Flags().Lookup("raft-listen") != nil || strings.HasPrefix(cmd.CommandPath(), "concordat agent ")
}

// SettingsOf returns the settings of cmd, sorted by name.
func SettingsOf(cmd *cobra.Command) (settings []*pflag.Flag) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if mark := annotation(f, settingKey); mark == "true" || mark == "node" || mark == "" && IsDaemon(cmd) && f.Name != "help" {
			settings = append(settings, f)
		}
	})
	return settings
}

// AllSettings returns the names of the settings of all commands. A name maps to true if a client command has it.
func AllSettings(root *cobra.Command) map[string]bool {
	all := map[string]bool{}
	for _, cmd := range EveryCommand(root) {
		for _, f := range SettingsOf(cmd) {
			all[f.Name] = all[f.Name] || !IsDaemon(cmd) && annotation(f, settingKey) != "node"
		}
	}
	return all
}

// EveryCommand returns cmd and all its descendants.
func EveryCommand(cmd *cobra.Command) []*cobra.Command {
	all := []*cobra.Command{cmd}
	for _, sub := range cmd.Commands() {
		all = append(all, EveryCommand(sub)...)
	}
	return all
}
