package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/agnivade/levenshtein"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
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
	// withPassword matches a URL or connection string that contains a password or token.
	withPassword = `(?i)^(\w+://)?[^:/]*:([^/]|/[^/]).*@|(password|token)\s*=`
)

// serviceVariable matches the NAME=value pairs that Kubernetes sets for a Service named concordat or concordat-….
var serviceVariable = regexp.MustCompile(`^\w+_(SERVICE_HOST=|SERVICE_PORT(_\w+)?=|PORT=(tcp|udp|sctp)://|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?=)`)

// pathSetting matches the names of the settings that are paths.
var pathSetting = regexp.MustCompile(`-dir$|-file$|^credentials$`)

// setting makes flags of a client command settings. Its other flags are not: the CONCORDAT_ID of a node must not
// become the --id of 'tx submit'.
func setting(flags *pflag.FlagSet, names ...string) { annotate(flags, settingKey, "true", names...) }

// nodeSetting makes flags of a command that works on a stopped node read that node's settings.
func nodeSetting(flags *pflag.FlagSet, names ...string) {
	annotate(flags, settingKey, "node", names...)
}

// commandLineOnly marks flags of a daemon that request a one-time action. A setting would repeat it at every start.
func commandLineOnly(flags *pflag.FlagSet, names ...string) {
	annotate(flags, settingKey, "false", names...)
}

// secret marks a flag whose value is never printed. A value that matches pattern is refused on the command line.
func secret(flags *pflag.FlagSet, name, pattern string) { annotate(flags, secretKey, pattern, name) }

func annotate(flags *pflag.FlagSet, key, value string, names ...string) {
	for _, name := range names {
		if err := flags.SetAnnotation(name, key, []string{value}); err != nil {
			panic(err)
		}
	}
}

func annotation(f *pflag.Flag, key string) string { return strings.Join(f.Annotations[key], "") }

// isDaemon reports whether cmd runs a node or a participant.
func isDaemon(cmd *cobra.Command) bool {
	return cmd.Flags().Lookup("raft-listen") != nil || strings.HasPrefix(cmd.CommandPath(), "concordat agent ")
}

// settingsOf returns the settings of cmd, sorted by name.
func settingsOf(cmd *cobra.Command) (settings []*pflag.Flag) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if mark := annotation(f, settingKey); mark == "true" || mark == "node" || mark == "" && isDaemon(cmd) && f.Name != "help" {
			settings = append(settings, f)
		}
	})
	return settings
}

// allSettings returns the names of the settings of all commands. A name maps to true if a client command has it.
func allSettings(root *cobra.Command) map[string]bool {
	all := map[string]bool{}
	for _, cmd := range everyCommand(root) {
		for _, f := range settingsOf(cmd) {
			all[f.Name] = all[f.Name] || !isDaemon(cmd) && annotation(f, settingKey) != "node"
		}
	}
	return all
}

// everyCommand returns cmd and all its descendants.
func everyCommand(cmd *cobra.Command) []*cobra.Command {
	all := []*cobra.Command{cmd}
	for _, sub := range cmd.Commands() {
		all = append(all, everyCommand(sub)...)
	}
	return all
}

const configUsage = "YAML `file` with settings; see 'concordat config --help'"

func variableOf(name string) string {
	return variablePrefix + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

// variablesOf returns the variables that set a flag of cmd. The first takes precedence.
func variablesOf(cmd *cobra.Command, f *pflag.Flag) []string {
	if isClient := cmd.Flags().Lookup("nodes") != nil && !isDaemon(cmd); isClient && f.Name == "credentials" {
		return []string{operatorVariable, auth.Variable}
	}
	return []string{variableOf(f.Name)}
}

// configure completes the parsed flags of cmd from the environment, and then from the configuration file.
func (a *app) configure(cmd *cobra.Command) error {
	settings, flags := settingsOf(cmd), cmd.Flags()
	if len(settings) == 0 {
		return nil
	}
	defer a.warnOfUnknownVariables(cmd) // last, because the log format is a setting
	var errs []error
	for _, f := range settings {
		for _, variable := range variablesOf(cmd, f) {
			if value := a.env(variable); value != "" && !f.Changed {
				errs = append(errs, set(flags, f, variable, value))
			}
		}
	}
	if a.config != "" {
		errs = append(errs, applyFile(cmd, a.config))
	}
	if f := flags.Lookup("otlp-endpoint"); f != nil && !f.Changed && a.env(otlpVariable) != "" {
		errs = append(errs, set(flags, f, otlpVariable, a.env(otlpVariable)))
	}
	for _, f := range settings {
		pattern := annotation(f, secretKey)
		if pattern != "" && !a.insecure && sourceOf(f) == "flag" && regexp.MustCompile(pattern).MatchString(f.Value.String()) {
			errs = append(errs, fmt.Errorf("--%s contains a secret, and every user of this machine can read a command line: "+
				"set %s instead, or %q in the file of --config", f.Name, variableOf(f.Name), f.Name))
		}
	}
	return usageError(errors.Join(errs...))
}

// typeHelp describes the values of a flag type.
var typeHelp = map[string]string{
	"bool": "true or false", "duration": "a duration such as 30s or 1h", "float64": "a number", "int": "a whole number", "uint64": "a whole number",
}

// set passes values to a flag and records their source.
func set(flags *pflag.FlagSet, f *pflag.Flag, source string, values ...string) error {
	for _, value := range values {
		if err := f.Value.Set(value); err != nil {
			return fmt.Errorf("%s: %s: %s, got %q", source, f.Name, cmp.Or(typeHelp[f.Value.Type()], err.Error()), value)
		}
	}
	f.Changed = true
	annotate(flags, sourceKey, source, f.Name)
	return nil
}

func sourceOf(f *pflag.Flag) string {
	if !f.Changed {
		return "default"
	}
	return cmp.Or(annotation(f, sourceKey), "flag")
}

// applyFile sets the settings of cmd that are not set yet, and reports every invalid key. A daemon and the client
// commands can share a file: each skips the settings of the other.
func applyFile(cmd *cobra.Command, file string) error {
	entries, err := readConfig(file)
	if err != nil {
		return fmt.Errorf("--config: %w", err)
	}
	all, own := allSettings(cmd.Root()), settingsOf(cmd)
	var errs []error
	for _, key := range slices.Sorted(maps.Keys(entries)) {
		value, f := entries[key], cmd.Flags().Lookup(key)
		source := fmt.Sprintf("%s:%d", file, value.Line)
		switch ofClients, known := all[key]; {
		case key == "config", !known && f != nil:
			errs = append(errs, fmt.Errorf("%s: %s cannot be set in a file; use the flag --%s", source, key, key))
		case !known:
			errs = append(errs, fmt.Errorf("%s: unknown setting %q; the nearest is %s", source, key, nearest(key, slices.Sorted(maps.Keys(all)))))
		case f == nil && isDaemon(cmd) && !ofClients:
			errs = append(errs, fmt.Errorf("%s: %s is not a setting of '%s'", source, key, cmd.CommandPath()))
		case slices.Contains(own, f) && !f.Changed:
			errs = append(errs, setFromYAML(cmd.Flags(), f, source, filepath.Dir(file), &value))
		}
	}
	return errors.Join(errs...)
}

// readConfig reads a file with one YAML mapping, or none.
func readConfig(file string) (entries map[string]yaml.Node, err error) {
	r, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	var document yaml.Node
	decoder := yaml.NewDecoder(r)
	switch err := decoder.Decode(&document); {
	case err == io.EOF:
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("%s: %w", file, err)
	case document.Content[0].Kind != yaml.MappingNode, decoder.Decode(new(yaml.Node)) != io.EOF:
		return nil, fmt.Errorf("%s: must be one YAML document with lines such as 'data-dir: /var/lib/concordat'", file)
	}
	err = document.Decode(&entries)
	return entries, prefixed(file, err)
}

// setFromYAML is set for a value of the file. A relative path starts at dir.
func setFromYAML(flags *pflag.FlagSet, f *pflag.Flag, source, dir string, value *yaml.Node) error {
	values := []string{""}
	_, isList := f.Value.(pflag.SliceValue)
	if value.ShortTag() != "!!null" && (value.Decode(&values[0]) == nil || isList && value.Decode(&values) == nil) {
		if !isList && pathSetting.MatchString(f.Name) && values[0] != "" && !filepath.IsAbs(values[0]) {
			values[0] = filepath.Join(dir, values[0])
		}
		return set(flags, f, source, values...)
	}
	if isList {
		return fmt.Errorf("%s: %s: must be a list such as [a, b]", source, f.Name)
	}
	return fmt.Errorf("%s: %s: must have one value", source, f.Name)
}

func (a *app) warnOfUnknownVariables(cmd *cobra.Command) {
	known := []string{httpNodesVariable, signingKeysVariable, "CONCORDAT_TOKEN", "CONCORDAT_CA"} // of the libraries
	known = append(known, operatorVariable, reopensVariable)
	known = append(known, mapped(slices.Sorted(maps.Keys(allSettings(cmd.Root()))), variableOf)...)
	for _, pair := range os.Environ() {
		name, _, _ := strings.Cut(pair, "=")
		if !strings.HasPrefix(name, variablePrefix) || slices.Contains(known, name) || name == localcluster.ExitWithEnv || serviceVariable.MatchString(pair) {
			continue
		}
		warning := fmt.Sprintf("the variable %s is unknown and has no effect; the nearest known one is %s", explain.Printable(name), nearest(name, known))
		if log, err := a.logger("warn"); err == nil && isDaemon(cmd) {
			log.Warn(warning)
		} else {
			fmt.Fprintln(a.stderr, "concordat: warning:", warning)
		}
	}
}

// nearest returns the first of the known names with the smallest edit distance from name.
func nearest(name string, known []string) string {
	return slices.MinFunc(known, func(a, b string) int {
		return levenshtein.ComputeDistance(name, a) - levenshtein.ComputeDistance(name, b)
	})
}

// withSources adds a line to a usage error for each flag that it names and that a variable or the file has set.
func withSources(cmd *cobra.Command, err error) error {
	if exitStatus(err) != exitUsage {
		return err
	}
	named := regexp.MustCompile(`--[a-z-]+`).FindAllString(err.Error(), -1)
	for _, f := range settingsOf(cmd) {
		if source := annotation(f, sourceKey); source != "" && slices.Contains(named, "--"+f.Name) {
			err = fmt.Errorf("%w\n--%s is set by %s", err, f.Name, source)
		}
	}
	return err
}

func newConfigCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "config",
		Short: "Check and print the configuration of a command",
		Long: `A setting such as --data-dir comes from the first of: the flag, the environment variable
CONCORDAT_DATA_DIR, the key data-dir in the YAML file of --config (or CONCORDAT_CONFIG),
the default. The flags of 'server' and 'agent' are settings, except one-time actions.
Of the other commands, only the flags that say how to reach the cluster are settings,
--id and --data-dir of the commands that restore or recover a node, and --otlp-endpoint of 'dev'.

Applications read CONCORDAT_CREDENTIALS too. To give only the commands other credentials,
set CONCORDAT_OPERATOR_CREDENTIALS: clients of the cluster, such as 'tx list', prefer it.`,
		Example: "  concordat config check server --config n1.yaml",
	}, newConfigCheckCommand(a), newConfigPrintCommand(a))
}

func newConfigCheckCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check [COMMAND [its flags]]",
		Short: "Check the configuration of a command without running it",
		Long: `Check the flags, environment variables and configuration file of COMMAND (default: server)
as it does when it starts. The check opens no port, data directory or database, so it can
run next to the process. The exit status is 2 if the configuration is invalid.`,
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
			err = usageError(errors.Join(a.checkNodes(), checkListeners(target), prefixed("--credentials", a.checkCredentials(target))))
		}
		if err != nil {
			return withSources(target, err)
		}
		_, err = fmt.Fprintf(a.stdout, "The configuration of '%s' is valid.\n", target.CommandPath())
		return err
	}
	return cmd
}

// checkListeners finds the errors that cmd would report only when it listens.
func checkListeners(cmd *cobra.Command) error {
	var errs []error
	unregistered, _ := cmd.Flags().GetBool("no-register")
	for _, f := range settingsOf(cmd) {
		prefix, listens := strings.CutSuffix(f.Name, "listen")
		if !listens || f.Value.String() == "" {
			continue
		}
		address, err := net.ResolveTCPAddr("tcp", f.Value.String())
		switch advertise := cmd.Flag(prefix + "advertise"); {
		case err != nil:
			errs = append(errs, fmt.Errorf("--%s: not a usable host:port: %w", f.Name, err))
		case advertise == nil, advertise.Value.String() != "":
		case (address.IP == nil || address.IP.IsUnspecified()) && !unregistered:
			errs = append(errs, fmt.Errorf("--%s: required because --%s is a wildcard address", advertise.Name, f.Name))
		}
	}
	return errors.Join(errs...)
}

// checkCredentials reads the credentials file of cmd, if it has one, and checks its expiry and identity.
func (a *app) checkCredentials(cmd *cobra.Command) error {
	if info, err := os.Stat(a.credentials); a.credentials == "" || a.insecure || err == nil && info.IsDir() {
		return nil
	}
	_, err := auth.Find(a.credentials)
	for flagName, role := range map[string]auth.Role{"id": auth.Node, "name": auth.Participant} {
		if name, _ := cmd.Flags().GetString(flagName); name != "" && isDaemon(cmd) {
			_, err = auth.FindServer(a.credentials, role.Named(name), nil, nil)
		}
	}
	return err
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
		for _, f := range settingsOf(target) {
			s := printedSetting{f.Name, flagValue(f), sourceOf(f)}
			if s.Value != "" && annotation(f, secretKey) != "" {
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
		if err != nil || len(settingsOf(target)) == 0 {
			return cmd, nil, usageErrorf("COMMAND: a command that has settings, such as 'server' or 'agent kv', got %q", args[0])
		}
		if *file != "" {
			rest = append([]string{"--config", *file}, rest...)
		}
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		if output := cmd.Flags().Lookup("output"); output != nil { // -o may also follow COMMAND
			flags.AddFlag(output)
		}
		flags.AddFlagSet(target.Flags())
		if err = flags.Parse(rest); err == nil && isDaemon(target) {
			err = target.ValidateArgs(flags.Args())
		}
		if err != nil {
			return target, nil, usageError(err)
		}
		return target, flags.Args(), a.configure(target)
	}
}
