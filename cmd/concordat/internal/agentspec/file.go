package agentspec

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/go-hclog"
	"go.yaml.in/yaml/v3"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/agent"
)

// ReadFile returns the entries of a --databases-file, or all its mistakes. An error names the line and never
// quotes it, because it may hold a password.
func ReadFile(file string, log hclog.Logger) (map[string]agent.Spec, error) {
	if file == "" {
		return nil, nil
	}
	entries, err := config.ReadYAML(file)
	if _, unreadable := errors.AsType[*os.PathError](err); unreadable {
		return nil, fmt.Errorf("--databases-file: %w", err)
	} else if err != nil {
		line := strings.Replace(yamlLine.FindString(err.Error()), "line ", ":", 1)
		return nil, fmt.Errorf("%s%s: must be valid YAML that lists each database once, as 'NAME:' followed by its settings, indented with spaces", file, line)
	}

	specs := map[string]agent.Spec{}
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		entry := entries[name]
		s := Spec{Name: name, Log: log, MaxBranches: DefaultMaxBranches}
		if err := s.decode(file, &entry); err != nil {
			errs = append(errs, err)
		} else if err := s.check(); err != nil {
			errs = append(errs, fmt.Errorf("%s:%d: %w", file, entry.Line, err))
		} else if err := s.CheckDSN(); err != nil {
			errs = append(errs, fmt.Errorf("%s:%d: %s: %w", file, entry.Line, name, err))
		}
		specs[name] = s
	}
	return specs, errors.Join(errs...)
}

var yamlLine = regexp.MustCompile(`line \d+`)

// decode sets the fields that an entry of file has.
func (s *Spec) decode(file string, entry *yaml.Node) error {
	fields := map[string]any{
		"postgres": &s.Postgres, "mysql": &s.MySQL, "password-file": &s.PasswordFile, "password-env": &s.PasswordEnv,
		"allow-sql": &s.AllowSQL, "max-branches": &s.MaxBranches, "accept-lost-commits": &s.AcceptLostCommits,
		"max-connections": &s.MaxConnections,
	}
	var values map[string]yaml.Node
	if entry.Decode(&values) != nil {
		return fmt.Errorf("%s:%d: a database needs indented settings such as 'postgres: DSN', each at most once", file, entry.Line)
	}

	var errs []error
	for _, key := range slices.Sorted(maps.Keys(values)) {
		value := values[key]
		if _, isText := fields[key].(*string); !isText && value.Kind == yaml.ScalarNode {
			value.Style, value.Tag = 0, "" // templates put quotes around numbers and booleans too
		}
		switch {
		case fields[key] == nil:
			errs = append(errs, fmt.Errorf("%s:%d: unknown setting; did you mean %s?", file, value.Line, config.Nearest(key, slices.Sorted(maps.Keys(fields)))))
		case value.Decode(fields[key]) != nil:
			errs = append(errs, fmt.Errorf("%s:%d: %s: the value has the wrong type", file, value.Line, key))
		}
	}
	if s.PasswordFile != "" && !filepath.IsAbs(s.PasswordFile) {
		s.PasswordFile = filepath.Join(filepath.Dir(file), s.PasswordFile)
	}
	return errors.Join(errs...)
}

func (s *Spec) check() error {
	switch {
	case fsm.CheckParticipant("", s.Name) != nil:
		return errors.New("a database name must consist of 1 to 64 characters from [a-z0-9-]")
	case (s.Postgres == "") == (s.MySQL == ""):
		return fmt.Errorf("%s needs either 'postgres: DSN' or 'mysql: DSN'", s.Name)
	case s.PasswordFile != "" && s.PasswordEnv != "":
		return fmt.Errorf("%s has both password-file and password-env; keep one", s.Name)
	case s.MaxBranches < 1 || s.MaxBranches > 10_000:
		return fmt.Errorf("max-branches must be between 1 and 10000, got %d", s.MaxBranches)
	case s.MySQL != "":
		return CheckMaxConnections("max-connections", s.MaxConnections, agent.MinMySQLConnections)
	}
	return CheckMaxConnections("max-connections", s.MaxConnections, agent.MinPostgresConnections)
}
