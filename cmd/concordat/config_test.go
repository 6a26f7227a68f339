package main

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
)

func writeConfig(t *testing.T, text string) {
	t.Helper()
	if err := os.WriteFile("c.yaml", []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// configured returns the command at path, configured from args and the variables in env.
func configured(t *testing.T, path string, env map[string]string, args ...string) *cobra.Command {
	t.Helper()
	a := quietApp()
	a.env = func(name string) string { return env[name] }
	cmd, _, err := newRootCommand(a).Find(strings.Fields(path)[1:])
	if err := cmp.Or(err, cmd.ParseFlags(args), a.configure(cmd)); err != nil {
		t.Fatalf("%s: %v", path, err)
	}
	return cmd
}

func TestEverySettingHasAVariableAndAKey(t *testing.T) {
	t.Chdir(t.TempDir())
	samples := map[string]string{"bool": "true", "duration": "7s", "stringSlice": "a,b"}
	for _, cmd := range config.EveryCommand(newRootCommand(quietApp())) {
		settings := slices.DeleteFunc(config.SettingsOf(cmd), func(f *pflag.Flag) bool { return f.Name == "config" })
		env := map[string]string{}
		file := ""
		for _, f := range settings {
			env[config.VariableOf(f.Name)] = cmp.Or(samples[f.Value.Type()], "7")
			file += f.Name + ": " + env[config.VariableOf(f.Name)] + "\n"
		}
		writeConfig(t, file)
		fromEnv := configured(t, cmd.CommandPath(), env)
		fromFile := configured(t, cmd.CommandPath(), map[string]string{"CONCORDAT_CONFIG": "c.yaml"})
		for i, f := range settings {
			variable := config.VariableOf(f.Name)
			for source, got := range map[string]*pflag.Flag{variable: fromEnv.Flag(f.Name), fmt.Sprint("c.yaml:", i+1): fromFile.Flag(f.Name)} {
				if flagValue(got) != env[variable] || config.SourceOf(got) != source {
					t.Errorf("%s --%s is %s from %s, want %s from %s", cmd.CommandPath(), f.Name, got.Value, config.SourceOf(got), env[variable], source)
				}
			}
			if config.ServiceVariable.MatchString(variable + "=tcp://10.0.0.1:7001") {
				t.Errorf("Kubernetes may set %s: rename the flag", variable)
			}
		}
	}
}

func TestActionsAreNotSettings(t *testing.T) {
	t.Chdir(t.TempDir())
	writeConfig(t, "id: n1")
	env := map[string]string{"CONCORDAT_ID": "n1", "CONCORDAT_YES": "true", "CONCORDAT_NEW_INCARNATION": "true"}
	if configured(t, "concordat tx submit", env, "--config", "c.yaml").Flag("id").Changed {
		t.Error("the id of a node became the id of a transaction")
	}
	for path, name := range map[string]string{"concordat participants remove": "yes", "concordat agent kv": "new-incarnation"} {
		if configured(t, path, env).Flag(name).Changed {
			t.Errorf("%s: a variable set --%s", path, name)
		}
	}
}

func TestInvalidConfigurationFiles(t *testing.T) {
	t.Chdir(t.TempDir())
	run(t, "server", "--config", "none.yaml").want(t, exitUsage, "none.yaml: no such file")
	for text, want := range map[string]string{
		"# empty":                  "--name",
		"name: a\ndata_dir: d":     `c.yaml:2: unknown setting "data_dir"; did you mean data-dir`,
		"nme: a\nalert-after: 30":  "c.yaml:2: alert-after: must be a duration such as 30s or 1h, got \"30\"\nc.yaml:1: unknown",
		"insecure: no":             "true or false",
		"peers: a":                 "peers is not a setting of 'concordat agent kv'",
		"new-incarnation: true":    "use the flag --new-incarnation",
		"config: other.yaml":       "cannot be set in a file",
		"name:":                    "name must be a single value",
		"alert-webhook: [hunter2]": "must be a single value",
		"nodes: {a: b}":            "must be a list",
		"nodes: [a]":               "--nodes is set by c.yaml:1",
		"log-level: loud":          "--log-level is set by c.yaml:1",
		"name: a\nname: b":         "already defined",
		"name: a\n---\nname: b":    "one YAML document",
		"hunter2":                  "one YAML document",
		"name: a\n  b: c":          "line 2",
	} {
		writeConfig(t, text)
		for _, command := range []string{"agent kv", "config check agent kv"} {
			if r := run(t, strings.Fields(command+" --config c.yaml")...).want(t, exitUsage, want); strings.Contains(r.stderr, "hunter2") {
				t.Errorf("the error shows a secret: %s", r.stderr)
			}
		}
	}
}

func TestCheckFindsErrorsOfTheStart(t *testing.T) {
	const server = "server --id a --data-dir d --peers a=127.0.0.1:1 "
	for line, want := range map[string]string{
		server + "--listen 7001":       "--listen is not a usable host:port",
		server + "--http-listen :7201": "--http-advertise is required",
		server + "--advertise a":       "--advertise: expected host:port",
		server + "--credentials none":  "--credentials: ",
		"tx list --nodes a":            "--nodes: expected host:port",
	} {
		run(t, strings.Fields("config check "+line)...).want(t, exitUsage, want)
	}
}

func TestCheckRefusesADSNThatNoAgentCanUse(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, c := range []struct{ kind, dsn, mistake string }{
		{"postgres", "jdbc:postgresql://localhost/shop?password=hunter2", "cannot parse the DSN"},
		{"postgres", "postgres://agent:hunter2/x@localhost/shop", "percent-encode"},
		{"postgres", "postgres://agent:hunter2@localhost/shop?ssl-mode=REQUIRED", "unsupported option for TLS"},
		{"postgres", "mysql://agent:hunter2@localhost/shop", "cannot parse the DSN"},
		{"mysql", "postgres://agent:hunter2@localhost/shop", "must have the form"},
		{"mysql", "agent:hunter2@tcp(localhost)/", "names no database"},
		{"mysql", "agent:hunter2@tpc(localhost:3306)/shop", "must have the form"},
		{"mysql", "agent:hunter2@tcp(localhost)/shop?multiStatements=true", "multiStatements"},
		{"mysql", "agent:hunter2@tcp(localhost)/shop?allowAllFiles=true", "allowAllFiles"},

		{"postgres", "postgresql+psycopg://agent:hunter2%2Fx@localhost/shop", ""},
		{"mysql", "agent:hunter2/x@tcp6([::1]:3306)/shop?multiStatements=false", ""},
		{"mysql", "agent@unix(mysqld.sock)/shop", ""},
		// A file that is missing for now must not keep a node from serving the other databases.
		{"postgres", "postgres://agent@localhost/shop?sslmode=verify-full&sslrootcert=later.pem", ""},
		{"mysql", "mysql://agent@localhost/shop?ssl-ca=later.pem", ""},
	} {
		for command, file := range map[string]struct{ text, place string }{
			"server --id a --data-dir d --peers a=127.0.0.1:1 --databases-file": {fmt.Sprintf("shop: {%s: %q}", c.kind, c.dsn), "c.yaml:1: shop: "},
			"agent " + c.kind + " --name shop --listen 127.0.0.1:0 --config":    {fmt.Sprintf("dsn: %q", c.dsn), "--dsn"},
		} {
			writeConfig(t, file.text)
			r := run(t, strings.Fields("config check "+command+" c.yaml")...)
			isRefused := r.status == exitUsage && strings.Contains(r.stderr, file.place) && strings.Contains(r.stderr, c.mistake)
			if c.mistake == "" && r.status != exitDone || c.mistake != "" && !isRefused || strings.Contains(r.stderr, "hunter2") {
				t.Errorf("%s with %s: %+v", command, c.dsn, r)
			}
		}
	}
}

func TestUnknownVariables(t *testing.T) {
	for pair, nearest := range map[string]string{
		"NODE=hunter2": "NODES", "LOGLEVEL=debug": "LOG_LEVEL", "HTTP_PORT=80": "HTTP_",
		"DSN=of another command": "", "SERVICE_HOST=10.0.0.1": "", "SERVICE_PORT=7001": "", "SERVICE_PORT_GRPC=7001": "",
		"PORT=tcp://10.0.0.1:7001": "", "PORT_7001_TCP=tcp://10.0.0.1:7001": "", "PORT_7001_TCP_ADDR=10.0.0.1": "",
		"HTTP_PORT=tcp://10.0.0.1:80": "", "HTTP_SERVICE_HOST=10.0.0.1": "",
		"HTTP_NODES=https://n1": "", "TOKEN=hunter2": "", "CA=ca.pem": "", "HTTP_NODE=https://n1": "HTTP_NODES",
	} {
		t.Run(pair, func(t *testing.T) {
			name, value, _ := strings.Cut("CONCORDAT_"+pair, "=")
			t.Setenv(name, value)
			got := run(t, "config", "print", "tx", "list").want(t, exitDone).stderr
			warned := regexp.MustCompile(name + " is unknown.* CONCORDAT_" + nearest).MatchString(got)
			if warned != (nearest != "") || strings.Contains(got, value) {
				t.Errorf("stderr is %q, want the nearest name %q", got, nearest)
			}
		})
	}
}

func TestSecretsAreRefusedOnTheCommandLine(t *testing.T) {
	for line, want := range map[string]int{
		"server --alert-webhook http://ann:hunter2@host/":            exitUsage,
		"agent kv --alert-webhook https://host/?token=hunter2":       exitUsage,
		"agent postgres --dsn postgres://ann:hunter2@host/db":        exitUsage,
		"agent postgres --dsn password=hunter2":                      exitUsage,
		"agent mysql --dsn ann:/hunter2@tcp(host:3306)/db":           exitUsage,
		"agent http --http-secret hunter2":                           exitUsage,
		"server --alert-webhook http://host:9093/api/v2/alerts":      exitDone,
		"server --alert-webhook http://ann:hunter2@host/ --insecure": exitDone,
		"agent postgres --dsn postgres://ann@host:5432/db":           exitDone,
		"agent mysql --dsn ann@tcp(host:3306)/db?timeout=hunter2":    exitDone,
	} {
		r := run(t, strings.Fields("config print "+line)...)
		if r.status != want || strings.Contains(r.stdout+r.stderr, "hunter2") || want == exitUsage && !strings.Contains(r.stderr, "set CONCORDAT_") {
			t.Errorf("%s: %+v", line, r)
		}
	}
}

func TestSecretInPlaceOfAPathIsNotShown(t *testing.T) {
	t.Chdir(t.TempDir())
	const server = "server --id a --data-dir d --peers a=127.0.0.1:1 "
	const pem = "-----BEGIN PRIVATE KEY----- hunter2"
	for line, secret := range map[string]string{
		"tx list --credentials":                           pem,
		"config print tx list --credentials":              "LS0tLS1CRUdJTiBhunter2",
		"tx list --config":                                "dsn: hunter2\n",
		"doctor --credentials":                            "cct_" + strings.Repeat("hunter2", 5),
		server + "--credentials":                          pem,
		server + "--databases-file":                       "a:\n  postgres: password=hunter2",
		"agent postgres --name a --dsn x --password-file": "hunter2",
		"agent http --name a --data-dir d --secret-file":  "hunter2",
	} {
		if r := run(t, append(strings.Fields(line), secret)...); r.status != exitUsage || strings.Contains(r.stdout+r.stderr, "hunter2") {
			t.Errorf("%s: %+v", line, r)
		}
	}
}

func TestDocumentedConfigurationIsValid(t *testing.T) {
	page, err := os.ReadFile("../../docs/operate/configuration.md")
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(t.TempDir())
	writeConfig(t, string(regexp.MustCompile("(?s)```yaml\n(.*?)```").FindSubmatch(page)[1]))
	run(t, "config", "check", "server", "--config", "c.yaml").want(t, exitDone)
}
