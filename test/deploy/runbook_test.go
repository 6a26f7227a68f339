package deploy

import (
	"regexp"
	"strings"
	"testing"
)

var runbookEntry = regexp.MustCompile(`(?m)^### (\w+)\n\n[^#]`)

// checkRunbook requires that each alert has one name: every alert of nodes and participants has a Prometheus rule of
// that name, and the runbook has an entry for every rule and no others.
func checkRunbook(t *testing.T, c catalog) {
	alerts, entries := set{}, set{}
	for _, r := range readRules(t, newLinter(c)) {
		if r.Alert == "" {
			continue
		}
		name := strings.TrimPrefix(r.Alert, "concordat_")
		alerts[name] = true
		if url := r.Annotations["runbook_url"]; !strings.HasSuffix(url, "/docs/operate/runbook.md#"+name) {
			t.Errorf("runbook_url of %s is %q", r.Alert, url)
		}
	}
	for _, gauge := range []string{"concordat_alerts", "concordat_participant_alerts"} {
		for name := range c[gauge].labels["kind"] {
			if !alerts[name] {
				t.Errorf("docs/deploy/prometheus/rules.yml has no rule concordat_%s", name)
			}
		}
	}
	for _, m := range runbookEntry.FindAllStringSubmatch(readFile(t, "docs/operate/runbook.md"), -1) {
		if entries[m[1]] = true; !alerts[m[1]] {
			t.Errorf("the runbook describes %s, which is not an alert", m[1])
		}
	}
	for name := range alerts {
		if !entries[name] {
			t.Errorf("docs/operate/runbook.md has no entry for the alert %s", name)
		}
	}
}

var guideCommand = regexp.MustCompile("(?m)(?:`|^    )concordat ([^`\n]+)")

// The commands in the operations guide exist, with their flags.
func TestGuideCommands(t *testing.T) {
	t.Parallel()
	for _, page := range []string{
		"runbook.md", "backup.md", "consistent-backups.md", "membership.md", "failover.md", "deploy.md", "kubernetes.md", "upgrade.md", "monitoring.md",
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
