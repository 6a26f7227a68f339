package deploy

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/coreos/go-systemd/v22/unit"
)

// unitFile holds a systemd template's options and the example environment from its comments.
type unitFile struct {
	options map[string][]string
	env     map[string]string
}

var (
	unitNames   = []string{"concordat-server@.service", "concordat-participant@.service"}
	exampleLine = regexp.MustCompile(`(?m)^#   ([A-Z_]+)=(.*)$`)
	exampleHost = regexp.MustCompile(`10\.0\.0\.\d`)
	reference   = regexp.MustCompile(`\$\{?([A-Z_]+)\}?`)
)

func readUnit(t *testing.T, name string) *unitFile {
	t.Helper()
	text := readFile(t, "docs/deploy/systemd/"+name)
	options, err := unit.DeserializeOptions(strings.NewReader(text))
	if err != nil {
		t.Fatal(err)
	}
	u := &unitFile{map[string][]string{}, map[string]string{}}
	for _, o := range options {
		key := o.Section + " " + o.Name
		u.options[key] = append(u.options[key], o.Value)
	}
	for _, m := range exampleLine.FindAllStringSubmatch(text, -1) {
		u.env[m[1]] = m[2]
	}
	return u
}

// command expands ExecStart as systemd does: a lone $X is split into words, and ${X} is not.
func (u *unitFile) command(instance, state string, env map[string]string) []string {
	var words []string
	for _, w := range strings.Fields(u.options["Service ExecStart"][0]) {
		if name, alone := strings.CutPrefix(w, "$"); alone && !strings.HasPrefix(name, "{") {
			words = append(words, strings.Fields(env[name])...)
			continue
		}
		w = strings.NewReplacer("%i", instance, "%S", state).Replace(w)
		words = append(words, reference.ReplaceAllStringFunc(w, func(r string) string { return env[reference.FindStringSubmatch(r)[1]] }))
	}
	return words
}

// The units have the expected restart, shutdown and sandbox settings. Their example environment defines exactly
// the variables that ExecStart uses.
func TestUnits(t *testing.T) {
	for _, name := range unitNames {
		u := readUnit(t, name)
		for option, want := range map[string]string{
			"Service Type": "exec", "Service Restart": "always", "Service RestartPreventExitStatus": "2", "Service TimeoutStopSec": "15", "Service LimitNOFILE": "65536",
			"Service DynamicUser": "yes", "Service StateDirectoryMode": "0700", "Service UMask": "0077", "Service NoNewPrivileges": "yes", "Service CapabilityBoundingSet": "",
			"Service ProtectSystem": "strict", "Service ProtectHome": "yes", "Service PrivateTmp": "yes", "Service PrivateDevices": "yes",
			"Service RestrictAddressFamilies": "AF_INET AF_INET6 AF_UNIX", "Service MemoryDenyWriteExecute": "yes", "Service SystemCallArchitectures": "native",
			"Unit StartLimitIntervalSec": "0", "Unit After": "network-online.target", "Install WantedBy": "multi-user.target",
		} {
			if got := u.options[option]; !slices.Equal(got, []string{want}) {
				t.Errorf("%s: %s=%q, want %s", name, option, got, want)
			}
		}
		used := map[string]bool{}
		for _, m := range reference.FindAllStringSubmatch(u.options["Service ExecStart"][0], -1) {
			used[m[1]] = true
		}
		for variable := range u.env {
			if !used[variable] {
				t.Errorf("%s: nothing uses %s", name, variable)
			}
		}
		words := u.command("n1", "/var/lib", u.env)
		if len(used) != len(u.env) || words[0] != "/usr/local/bin/concordat" || strings.ContainsAny(strings.Join(words, ""), "%$") {
			t.Errorf("%s: runs %q with the example's %v", name, words, u.env)
		}
		if err := checkCommand(t, words[1:]); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if dir := "--data-dir=/var/lib/" + strings.ReplaceAll(u.options["Service StateDirectory"][0], "%i", "n1"); !slices.Contains(words, dir) {
			t.Errorf("%s: --data-dir is not in the state directory: %q", name, words)
		}
	}
}

// The units' commands, with the example environments, start three nodes and a participant that commit.
func TestUnitsRunACluster(t *testing.T) {
	t.Parallel()
	hosts, state := newHosts(t), t.TempDir()
	for i, instance := range []string{"n1", "n2", "n3", "seats"} {
		u := readUnit(t, unitNames[i/3])
		for variable, value := range u.env {
			u.env[variable] = exampleHost.ReplaceAllStringFunc(value, hosts.ip)
		}
		if u.env["ADDRESS"] != "" {
			u.env["ADDRESS"] = hosts.ip("10.0.0." + string(rune('1'+i)))
		}
		if err := os.MkdirAll(state+"/"+strings.ReplaceAll(u.options["Service StateDirectory"][0], "%i", instance), 0o700); err != nil {
			t.Fatal(err)
		}
		run(t, instance, u.command(instance, state, u.env)[1:], nil)
	}
	expectCommit(t, hosts.ip("10.0.0.1")+":7001", "seats")
}
