package config

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/agnivade/levenshtein"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/rpc/auth"
)

// verbatimSetting matches the names of the settings in which white space at either end may be a part of a secret.
var verbatimSetting = regexp.MustCompile(`secret$|dsn$`)

// Load completes the parsed flags of cmd from the environment, and then from the configuration file.
func Load(cmd *cobra.Command, getenv func(string) string) error {
	settings := SettingsOf(cmd)
	flags := cmd.Flags()
	var errs []error
	for _, f := range settings {
		for _, variable := range variablesOf(cmd, f) {
			value := getenv(variable)
			if !verbatimSetting.MatchString(f.Name) {
				value = strings.TrimSpace(value)
			}
			if value != "" && !f.Changed {
				errs = append(errs, set(flags, f, variable, value))
			}
		}
	}
	if file, _ := flags.GetString("config"); file != "" && auth.CheckPath(file) == nil {
		errs = append(errs, applyFile(cmd, file))
	}

	flags.VisitAll(func(f *pflag.Flag) {
		isPath := pathSetting.MatchString(f.Name) || slices.Contains([]string{"ca", "config", "dir"}, f.Name)
		if err := auth.CheckPath(f.Value.String()); isPath && err != nil {
			errs = append(errs, fmt.Errorf("--%s: %w", f.Name, err))
		}
	})

	insecure, _ := flags.GetBool("insecure")
	for _, f := range settings {
		pattern := annotation(f, secretKey)
		if pattern != "" && !insecure && SourceOf(f) == "flag" && regexp.MustCompile(pattern).MatchString(f.Value.String()) {
			errs = append(errs, fmt.Errorf("--%s contains a secret, and every user of this machine can read a command line: "+
				"set %s instead, or %q in the --config file", f.Name, VariableOf(f.Name), f.Name))
		}
	}
	return errors.Join(errs...)
}

// typeHelp describes the values of a flag type.
var typeHelp = map[string]string{
	"bool":     "must be true or false",
	"duration": "must be a duration such as 30s or 1h",
	"float64":  "must be a number",
	"int":      "must be a whole number",
	"uint64":   "must be a whole number",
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

// SourceOf returns what has set f: "flag", the name of a variable, FILE:LINE or "default".
func SourceOf(f *pflag.Flag) string {
	if !f.Changed {
		return "default"
	}
	return cmp.Or(annotation(f, sourceKey), "flag")
}

// AddSources adds a line to err for each flag that it names and that a variable or the file has set.
func AddSources(cmd *cobra.Command, err error) error {
	named := regexp.MustCompile(`--[a-z-]+`).FindAllString(err.Error(), -1)
	for _, f := range SettingsOf(cmd) {
		if source := annotation(f, sourceKey); source != "" && slices.Contains(named, "--"+f.Name) {
			err = fmt.Errorf("%w\n--%s is set by %s", err, f.Name, source)
		}
	}
	return err
}

// Nearest returns the first of the known names with the smallest edit distance from name.
func Nearest(name string, known []string) string {
	return slices.MinFunc(known, func(a, b string) int {
		return levenshtein.ComputeDistance(name, a) - levenshtein.ComputeDistance(name, b)
	})
}
