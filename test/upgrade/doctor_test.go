package upgrade

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/test/support/eventually"
)

// complaint is something that doctor finds wrong.
type complaint struct{ About, Level, Subject string }

// complaints returns what doctor finds wrong with the busy databases.
func (in *installation) complaints(with release) (found []complaint) {
	out, _ := in.run(with, "doctor", "--all", "-o", "jsonl") // it fails, because some agents are stopped
	isComplete := false
	for line := range strings.Lines(out) {
		var c complaint
		must(in.t, json.Unmarshal([]byte(line), &c))
		if slices.ContainsFunc(in.busy, func(d *database) bool { return c.About == "participant/"+d.participant }) {
			isComplete = true
			if c.Level == "BROKEN" || c.Level == "ADVICE" {
				found = append(found, c)
			}
		}
	}
	if !isComplete {
		in.t.Fatalf("doctor has checked no database: %s", out)
	}
	return found
}

// wantStepsForNewAdvice requires that an upgrade step quotes the subject of each complaint that the new setup has caused.
// The operator keeps using the older program, and would otherwise follow its advice.
func (in *installation) wantStepsForNewAdvice(older release, before []complaint) {
	changelog, err := os.ReadFile(filepath.Join(root, "CHANGELOG.md"))
	must(in.t, err)
	_, steps, _ := strings.Cut(string(changelog), "\n## Upgrade steps\n")
	steps, _, _ = strings.Cut(steps, "\n## ")

	// A complaint that a stall of the machine has caused goes away.
	eventually.NoError(in.t, func() error {
		uncovered := slices.DeleteFunc(in.complaints(older), func(c complaint) bool {
			return slices.Contains(before, c) || strings.Contains(steps, "`"+c.Subject+"`")
		})
		if len(uncovered) > 0 {
			return fmt.Errorf("after the setup, the older doctor reports %+v, and no upgrade step quotes those subjects", uncovered)
		}
		return nil
	})
}
