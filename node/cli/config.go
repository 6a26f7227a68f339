package cli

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

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// A setting is a flag that an environment variable or the configuration file can also set. The flag definitions
// are the only schema (ADR 0037). These annotations of a flag complete it.
const (
	settingKey = "setting" // "true" or "false"; without it, only the flags of daemons are settings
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
	return cmd.Flags().Lookup("raft-listen") != nil || strings.HasPrefix(cmd.CommandPath(), "concordat participant ")
}

// settingsOf returns the settings of cmd, sorted by name.
func settingsOf(cmd *cobra.Command) (settings []*pflag.Flag) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if mark := annotation(f, settingKey); mark == "true" || mark == "" && isDaemon(cmd) && f.Name != "help" {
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
			all[f.Name] = all[f.Name] || !isDaemon(cmd)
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

// addConfigFlags adds --config to every command that has settings.
func addConfigFlags(root *cobra.Command) {
	for _, cmd := range everyCommand(root) {
		if len(settingsOf(cmd)) > 0 {
			cmd.Flags().String("config", "", configUsage)
			setting(cmd.Flags(), "config")
		}
	}
}

const configUsage = "YAML `file` with settings; see 'concordat config --help'"

func variableOf(name string) string {
	return variablePrefix + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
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
		if value := a.env(variableOf(f.Name)); value != "" && !f.Changed {
			errs = append(errs, set(flags, f, variableOf(f.Name), value))
		}
	}
	if file, _ := flags.GetString("config"); file != "" {
		errs = append(errs, applyFile(cmd, file))
	}
	insecure, _ := flags.GetBool("insecure")
	for _, f := range settings {
		pattern := annotation(f, secretKey)
		if pattern != "" && !insecure && sourceOf(f) == "flag" && regexp.MustCompile(pattern).MatchString(f.Value.String()) {
			errs = append(errs, fmt.Errorf("--%s contains a secret, and every user of this machine can read a command line: "+
				"set %s instead, or %q in the file of --config", f.Name, variableOf(f.Name), f.Name))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return &usageError{err}
	}
	return nil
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
		node, f := entries[key], cmd.Flags().Lookup(key)
		source := fmt.Sprintf("%s:%d", file, node.Line)
		switch ofClients, known := all[key]; {
		case key == "config", !known && f != nil:
			errs = append(errs, fmt.Errorf("%s: %s cannot be set in a file; use the flag --%s", source, key, key))
		case !known:
			errs = append(errs, fmt.Errorf("%s: unknown setting %q; the nearest is %s", source, key, nearest(key, slices.Sorted(maps.Keys(all)))))
		case f == nil && isDaemon(cmd) && !ofClients:
			errs = append(errs, fmt.Errorf("%s: %s is not a setting of '%s'", source, key, cmd.CommandPath()))
		case slices.Contains(own, f) && !f.Changed:
			errs = append(errs, setFromYAML(cmd.Flags(), f, source, filepath.Dir(file), &node))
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
	defer func() { _ = r.Close() }()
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
	if err := document.Decode(&entries); err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return entries, nil
}

// setFromYAML is set for a value of the file. A relative path starts at dir.
func setFromYAML(flags *pflag.FlagSet, f *pflag.Flag, source, dir string, node *yaml.Node) error {
	values := []string{""}
	_, isList := f.Value.(pflag.SliceValue)
	if node.ShortTag() != "!!null" && (node.Decode(&values[0]) == nil || isList && node.Decode(&values) == nil) {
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
	var known []string
	for _, name := range slices.Sorted(maps.Keys(allSettings(cmd.Root()))) {
		known = append(known, variableOf(name))
	}
	for _, pair := range os.Environ() {
		name, _, _ := strings.Cut(pair, "=")
		if !strings.HasPrefix(name, variablePrefix) || slices.Contains(known, name) || name == local.ExitWithEnv || serviceVariable.MatchString(pair) {
			continue
		}
		warning := fmt.Sprintf("the variable %s is unknown and has no effect; the nearest known one is %s", printable(name), nearest(name, known))
		format, _ := cmd.Flags().GetString("log-format")
		if log, err := (&logFlags{"warn", format}).logger(a.stderr); err == nil {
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
	if _, ok := errors.AsType[*usageError](err); !ok {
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
the default. The flags of 'server' and 'participant' are settings, except one-time actions.
Of the other commands, only the flags that say how to reach the cluster are settings.`,
		Example: "  concordat config check server --config n1.yaml",
	}, newConfigCheckCommand(a), newConfigPrintCommand(a))
}

func newConfigCheckCommand(a *app) *cobra.Command {
	return a.inspect(&cobra.Command{
		Use:   "check [COMMAND [its flags]]",
		Short: "Check the configuration of a command without running it",
		Long: `Check the flags, environment variables and configuration file of COMMAND (default: server)
as it does when it starts. The check opens no port, data directory or database, so it can
run next to the process. The exit status is 2 if the configuration is invalid.`,
		Example: `  concordat config check server --config n1.yaml
  concordat config check participant postgres --config payments.yaml`,
	}, func(target *cobra.Command, args []string) error {
		if target.PreRunE != nil {
			if err := target.PreRunE(target, args); err != nil {
				return err
			}
		}
		if err := errors.Join(checkAddresses(target), checkCredentials(target)); err != nil {
			return &usageError{err}
		}
		_, err := fmt.Fprintf(a.stdout, "The configuration of '%s' is valid.\n", target.CommandPath())
		return err
	})
}

// checkAddresses finds the errors that cmd would report only when it listens or dials.
func checkAddresses(cmd *cobra.Command) error {
	var errs []error
	nodes, _ := cmd.Flags().GetStringSlice("nodes")
	for _, address := range nodes {
		errs = append(errs, rpc.CheckAddress("--nodes", strings.TrimSpace(address)))
	}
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
		case advertise == nil:
		case advertise.Value.String() != "":
			errs = append(errs, rpc.CheckAddress("--"+advertise.Name, advertise.Value.String()))
		case (address.IP == nil || address.IP.IsUnspecified()) && !unregistered:
			errs = append(errs, fmt.Errorf("--%s: required because --%s is a wildcard address", advertise.Name, f.Name))
		}
	}
	return errors.Join(errs...)
}

// checkCredentials reads the credentials file of cmd, if it has one, and checks its expiry and identity.
func checkCredentials(cmd *cobra.Command) error {
	path, _ := cmd.Flags().GetString("credentials")
	insecure, _ := cmd.Flags().GetBool("insecure")
	if info, err := os.Stat(path); path == "" || insecure || err == nil && info.IsDir() {
		return nil
	}
	_, err := auth.Find(path)
	for flag, role := range map[string]auth.Role{"id": auth.Node, "name": auth.Participant} {
		if name, _ := cmd.Flags().GetString(flag); name != "" && isDaemon(cmd) {
			_, err = auth.FindServer(path, role.Named(name), nil, nil)
		}
	}
	if err != nil {
		return fmt.Errorf("--credentials: %w", err)
	}
	return nil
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
	out := a.outputFlag(cmd)
	return a.inspect(cmd, func(target *cobra.Command, _ []string) error {
		var list []printedSetting
		for _, f := range settingsOf(target) {
			value := f.Value.String()
			if slice, ok := f.Value.(pflag.SliceValue); ok {
				value = strings.Join(slice.GetSlice(), ",")
			}
			if value != "" && annotation(f, secretKey) != "" {
				value = "(redacted)"
			}
			if f.Changed || !f.Hidden {
				list = append(list, printedSetting{f.Name, value, sourceOf(f)})
			}
		}
		return printList(out, map[string]any{"settings": list}, list, func(w io.Writer) {
			g := newGrid(w, "SETTING", "SOURCE", "VALUE")
			for _, s := range list {
				g.row(s.Name, s.Source, dash(s.Value))
			}
			g.flush()
		})
	})
}

// inspect makes cmd configure the command line in its arguments and pass that command to run. It returns cmd.
func (a *app) inspect(cmd *cobra.Command, run func(target *cobra.Command, args []string) error) *cobra.Command {
	file := cmd.Flags().String("config", "", configUsage)
	cmd.Flags().SetInterspersed(false)
	cmd.Args = cobra.ArbitraryArgs
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			args = []string{"server"}
		}
		target, rest, err := cmd.Root().Find(args)
		if err != nil || len(settingsOf(target)) == 0 {
			return usageErrorf("COMMAND: a command that has settings, such as 'server' or 'participant kv', got %q", args[0])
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
			return &usageError{err}
		}
		if err = a.configure(target); err == nil {
			err = run(target, flags.Args())
		}
		return withSources(target, err)
	}
	return cmd
}
