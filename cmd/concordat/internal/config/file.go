package config

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"regexp"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/concordat-tx/concordat/internal/textfile"
)

// pathSetting matches the names of the settings that are paths.
var pathSetting = regexp.MustCompile(`-dir$|-file$|^credentials$`)

// applyFile sets the settings of cmd that are not set yet, and reports every invalid key. A daemon and the client
// commands can share a file: each skips the settings of the other.
func applyFile(cmd *cobra.Command, file string) error {
	entries, err := ReadYAML(file)
	if err != nil {
		return fmt.Errorf("--config: %w", err)
	}
	all := AllSettings(cmd.Root())
	own := SettingsOf(cmd)
	var errs []error
	for _, key := range slices.Sorted(maps.Keys(entries)) {
		value := entries[key]
		f := cmd.Flags().Lookup(key)
		source := fmt.Sprintf("%s:%d", file, value.Line)
		switch ofClients, known := all[key]; {
		case key == "config", !known && f != nil:
			errs = append(errs, fmt.Errorf("%s: %s cannot be set in a file; use the flag --%s", source, key, key))
		case !known:
			errs = append(errs, fmt.Errorf("%s: unknown setting %q; did you mean %s?", source, key, Nearest(key, slices.Sorted(maps.Keys(all)))))
		case f == nil && IsDaemon(cmd) && !ofClients:
			errs = append(errs, fmt.Errorf("%s: %s is not a setting of '%s'", source, key, cmd.CommandPath()))
		case slices.Contains(own, f) && !f.Changed:
			errs = append(errs, setFromYAML(cmd.Flags(), f, source, filepath.Dir(file), &value))
		}
	}
	return errors.Join(errs...)
}

// ReadYAML reads a file with one YAML mapping, or none.
func ReadYAML(file string) (entries map[string]yaml.Node, err error) {
	text, err := textfile.ReadFile(file, textfile.MaxBytes)
	if err != nil {
		return nil, err
	}
	var document yaml.Node
	decoder := yaml.NewDecoder(bytes.NewReader(text))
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

// setFromYAML calls set with a value from the configuration file. A relative path is resolved against dir.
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
		return fmt.Errorf("%s: %s must be a list such as [a, b]", source, f.Name)
	}
	return fmt.Errorf("%s: %s must be a single value", source, f.Name)
}
