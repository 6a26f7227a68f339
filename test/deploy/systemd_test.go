package deploy

import (
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/coreos/go-systemd/v22/unit"
)

const (
	serverUnit      = "docs/deploy/systemd/concordat-server@.service"
	participantUnit = "docs/deploy/systemd/concordat-participant@.service"
)

var (
	exampleSetting = regexp.MustCompile(`(?m)^#   ([a-z-]+: .*\n)`)
	exampleHost    = regexp.MustCompile(`10\.0\.0\.\d`)
)

// readUnit returns the options of an instance of a unit, by section and name.
func readUnit(t *testing.T, path, instance string) map[string][]string {
	t.Helper()
	list, err := unit.DeserializeOptions(strings.NewReader(strings.ReplaceAll(readFile(t, path), "%i", instance)))
	must(t, err)
	options := map[string][]string{}
	for _, o := range list {
		key := o.Section + " " + o.Name
		options[key] = append(options[key], o.Value)
	}
	return options
}

// The units have the expected restart, shutdown and sandbox settings.
func TestUnits(t *testing.T) {
	for _, name := range []string{serverUnit, participantUnit} {
		u := readUnit(t, name, "n1")
		for option, want := range map[string]string{
			"Service Type": "exec", "Service Restart": "always", "Service RestartPreventExitStatus": "2", "Service TimeoutStopSec": "15", "Service LimitNOFILE": "65536",
			"Service DynamicUser": "yes", "Service StateDirectoryMode": "0700", "Service UMask": "0077", "Service NoNewPrivileges": "yes", "Service CapabilityBoundingSet": "",
			"Service ProtectSystem": "strict", "Service ProtectHome": "yes", "Service PrivateTmp": "yes", "Service PrivateDevices": "yes",
			"Service RestrictAddressFamilies": "AF_INET AF_INET6 AF_UNIX", "Service MemoryDenyWriteExecute": "yes", "Service SystemCallArchitectures": "native",
			"Unit StartLimitIntervalSec": "0", "Unit After": "network-online.target", "Install WantedBy": "multi-user.target",
		} {
			if got := u[option]; !slices.Equal(got, []string{want}) {
				t.Errorf("%s: %s=%q, want %s", name, option, got, want)
			}
		}
		words := strings.Fields(u["Service ExecStart"][0])
		if words[0] != "concordat" || !slices.Contains(words, "--data-dir=%S/"+u["Service StateDirectory"][0]) {
			t.Errorf("%s does not run concordat in its state directory: %q", name, words)
		}
	}
}

// The instructions and commands in the units start three nodes and a participant that commit.
func TestUnitsRunACluster(t *testing.T) {
	t.Parallel()
	hosts, state := newHosts(t), t.TempDir()
	text := exampleHost.ReplaceAllStringFunc(readFile(t, serverUnit)+readFile(t, participantUnit), hosts.ip)
	dir, settings := setUp(t, text), ""
	for _, m := range exampleSetting.FindAllStringSubmatch(text, -1) {
		settings += m[1]
	}
	writeFile(t, dir+"/credentials/participant-seats.yaml", settings)
	for instance, path := range map[string]string{"n1": serverUnit, "n2": serverUnit, "n3": serverUnit, "seats": participantUnit} {
		u, loaded := readUnit(t, path, instance), t.TempDir()
		for _, credential := range u["Service LoadCredential"] {
			name, source, _ := strings.Cut(credential, ":/etc/concordat/")
			writeFile(t, filepath.Join(loaded, name), readFile(t, dir+"/credentials/"+source))
		}
		command := strings.NewReplacer("%S", state, "${CREDENTIALS_DIRECTORY}", loaded).Replace(u["Service ExecStart"][0])
		run(t, instance, strings.Fields(command)[1:], []string{"CONCORDAT_CREDENTIALS="}) // unset the test binary's
	}
	shell(t, dir, regexp.MustCompile(`concordat cluster bootstrap .*`).FindString(text))
	expectCommit(t, dir, hosts.ip("10.0.0.1")+":7001", "seats")
}
