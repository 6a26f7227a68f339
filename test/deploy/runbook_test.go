package deploy

import (
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/alerting"
)

// runbookEntry matches the name of an entry and its first paragraph.
var runbookEntry = regexp.MustCompile(`(?m)^### (\w+)\n\n((?:.+\n)+)`)

// The runbook has one entry for each remedy. An entry is named after one alert and begins with that alert's severity.
// Its first paragraph names the other alerts that link to it.
func TestRunbook(t *testing.T) {
	t.Parallel()
	entries := map[string]string{}
	unused := set{}
	for _, m := range runbookEntry.FindAllStringSubmatch(readFile(t, "docs/operate/runbook.md"), -1) {
		entries[m[1]] = m[2]
		unused[m[1]] = true
	}

	for _, r := range readRules(t, newLinter(catalog{})) {
		if r.Alert == "" {
			continue
		}
		name := strings.TrimPrefix(r.Alert, "concordat_")
		severity := r.Labels["severity"]
		_, entry, _ := strings.Cut(r.Annotations["runbook_url"], "/docs/operate/runbook.md#")
		delete(unused, name)

		switch {
		case entry != name && !strings.Contains(entries[entry], "`"+name+"`"):
			t.Errorf("%s links to the entry %q of the runbook, which does not name it", r.Alert, entry)
		case entry == name && !strings.HasPrefix(strings.ToLower(entries[entry]), "**"+severity):
			t.Errorf("the runbook has no entry %s that begins with the severity %s", name, severity)
		}
	}

	if len(unused) > 0 {
		t.Errorf("the runbook describes %s, which no rule raises", unused)
	}
}

// checkAlertRules requires that every alert of nodes and participants has a Prometheus rule of the same name and severity.
func checkAlertRules(t *testing.T, c catalog) {
	severities := map[string]string{}
	for _, r := range readRules(t, newLinter(c)) {
		severities[r.Alert] = r.Labels["severity"]
	}

	for _, gauge := range []string{"concordat_alerts", "concordat_participant_alerts"} {
		for name := range c[gauge].labels["kind"] {
			if severity := strings.ToLower(alerting.Severity(name).String()); severities["concordat_"+name] != severity {
				t.Errorf("deploy/prometheus/rules.yml has no rule concordat_%s with the severity %s", name, severity)
			}
		}
	}
}

var guideCommand = regexp.MustCompile("(?m)(?:`|^    )concordat ([^`\n]+)")

// The commands in the operations guide exist, with their flags.
func TestGuideCommands(t *testing.T) {
	t.Parallel()
	for _, page := range []string{
		"runbook.md", "backup.md", "consistent-backups.md", "membership.md", "failover.md", "deploy.md", "kubernetes.md", "upgrade.md", "monitoring.md",
		"quorum-loss.md", "restore-cluster.md", "new-cluster.md", "after-restore.md", "restore-database.md", "restore-store.md",
	} {
		commands := set{}
		for _, m := range guideCommand.FindAllStringSubmatch(readFile(t, "docs/operate/"+page), -1) {
			commands[m[1]] = true
		}
		if len(commands) == 0 {
			t.Errorf("%s has no commands", page)
		}
		for line := range commands {
			if err := checkCommand(t, strings.Fields(line)); err != nil {
				t.Errorf("%s: %v", page, err)
			}
		}
	}
}
