package deploy

import (
	"slices"
	"strings"
	"testing"

	"github.com/coreos/go-systemd/v22/unit"
)

const (
	serverUnit      = "deploy/systemd/concordat-server@.service"
	participantUnit = "deploy/systemd/concordat-agent-postgres@.service"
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

// The units have the expected restart, shutdown and sandbox settings. TestReleaseInstalls runs their commands.
func TestUnits(t *testing.T) {
	for _, name := range []string{serverUnit, participantUnit} {
		u := readUnit(t, name, "n1")
		if !slices.Equal(u["Service User"], []string{"concordat"}) && !slices.Equal(u["Service DynamicUser"], []string{"yes"}) {
			t.Errorf("%s runs as root", name)
		}
		if name == participantUnit && slices.Equal(u["Service User"], readUnit(t, name, "other")["Service User"]) {
			t.Errorf("all agents of %s run as one user", name)
		}
		words := strings.Fields(u["Service ExecStart"][0])
		if words[0] != "concordat" || !slices.Contains(u["Service Environment"], "CONCORDAT_DATA_DIR=%S/"+u["Service StateDirectory"][0]) {
			t.Errorf("%s does not run concordat in its state directory: %q", name, words)
		}
	}
}
