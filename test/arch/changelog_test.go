package arch

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/skip"
)

const programLevelFile = "cmd/concordat/version.go"

var (
	// levelFiles have the upgrade level that the program and the four libraries print.
	levelFiles = []string{programLevelFile, "sdk/go/doc.go", "sdk/java/pom.xml", "sdk/python/pyproject.toml", "sdk/typescript/package.json"}
	levelCopy  = regexp.MustCompile(`(upgradeLevel = |upgrade level |<Upgrade-Level>)(\d+)`)

	actionSections = regexp.MustCompile(`(?ms)^## Upgrade steps$.*?^## |^### Faults that could have damaged data$.*?^##`)
	listItem       = regexp.MustCompile(`(?m)^(?:[-*+]|\d+\.) .*`)
	actionStart    = regexp.MustCompile(`^- \((\d+)\) \*\*(.+?)\*\*`)
)

// action is an entry of the changelog on which users must act: an upgrade step, or a check of their data.
type action struct {
	level   int
	heading string // which says to whom it applies
	words   string // in bold, without the targets of links
}

// parseActions also returns the items that lack a level or words in bold.
func parseActions(changelog string) (actions []action, malformed []string) {
	var under string
	for line := range strings.Lines(strings.Join(actionSections.FindAllString(changelog, -1), "\n")) {
		if m := heading.FindStringSubmatch(line); m != nil {
			under = m[1]
		} else if m := actionStart.FindStringSubmatch(line); m != nil {
			level, _ := strconv.Atoi(m[1])
			actions = append(actions, action{level, under, link.ReplaceAllString(m[2], "]")})
		} else if listItem.MatchString(line) {
			malformed = append(malformed, line)
		}
	}
	return actions, malformed
}

func highestLevel(actions []action) (level int) {
	for _, a := range actions {
		level = max(level, a.level)
	}
	return level
}

// hiddenActions returns the actions that the user of a release would skip, although its changelog did not have them.
func hiddenActions(released, current []action) []action {
	level := highestLevel(released)
	return slices.DeleteFunc(slices.Clone(current), func(a action) bool {
		return a.level > level || slices.ContainsFunc(released, func(r action) bool { return r.heading == a.heading && r.words == a.words })
	})
}

func currentActions(t *testing.T) []action {
	changelog, err := os.ReadFile(root + "/CHANGELOG.md")
	if err != nil {
		t.Fatal(err)
	}
	if n := len(actionSections.FindAll(changelog, -1)); n != 2 {
		t.Fatalf("CHANGELOG.md has %d of the two sections that match %s", n, actionSections)
	}
	actions, malformed := parseActions(string(changelog))
	for _, item := range malformed {
		t.Errorf("this entry must start with a level in parentheses, and words in bold: %s", item)
	}
	return actions
}

func TestChangelogHasTheLevelOfThePackages(t *testing.T) {
	want := strconv.Itoa(highestLevel(currentActions(t)))
	for _, name := range levelFiles {
		text, err := os.ReadFile(root + "/" + name)
		if err != nil {
			t.Fatal(err)
		}
		switch copies := levelCopy.FindAllSubmatch(text, -1); {
		case len(copies) != 1:
			t.Errorf("%s states the upgrade level %d times, want once", name, len(copies))
		case *update:
			if err := os.WriteFile(root+"/"+name, levelCopy.ReplaceAll(text, []byte("${1}"+want)), 0o644); err != nil {
				t.Fatal(err)
			}
		case string(copies[0][2]) != want:
			t.Errorf("%s has the upgrade level %s, and the changelog %s. Run: go test ./test/arch -run Changelog -update", name, copies[0][2], want)
		}
	}
}

// Every commit is a release, so a level is complete in the commit that introduces it.
func TestChangelogHidesNoStep(t *testing.T) {
	git := func(args ...string) string {
		out, err := exec.Command("git", append([]string{"-C", root}, args...)...).Output()
		if err != nil {
			t.Fatalf("git %s: %v", args, err)
		}
		return string(out)
	}
	state, err := exec.Command("git", "-C", root, "rev-parse", "--is-shallow-repository", "--show-prefix", "HEAD").Output()
	if err != nil || !strings.HasPrefix(string(state), "false\n\n") {
		skip.IfMissing(t, &skip.Missing{What: "the git history", Advice: "run the test in a complete clone, or run 'git fetch --unshallow'"})
	}

	current := currentActions(t)
	for commit := range strings.FieldsSeq(git("log", "--format=%h", "-G", "^const upgradeLevel = ", "--", programLevelFile)) {
		released, _ := parseActions(git("show", commit+":CHANGELOG.md"))
		level := highestLevel(released)
		if highestLevel(current) < level {
			t.Errorf("commit %s has the upgrade level %d, which must never fall", commit, level)
		}
		for _, a := range hiddenActions(released, current) {
			t.Errorf("users of commit %s skip the levels up to %d, so this new entry needs a higher one: (%d) %s", commit, level, a.level, a.words)
		}
	}
}

func TestChangelogCheckFindsHiddenSteps(t *testing.T) {
	const steps = "- (2) **Set [up](a.md).** Now.\n- (3) **Restart.**\n"
	parse := func(steps string) ([]action, []string) {
		return parseActions("## Upgrade steps\n### Go\n" + steps + "## Added\n- (2) **Not a step.**\n- Nor this.\n")
	}
	released, _ := parse(steps)

	for name, c := range map[string]struct {
		steps    string
		problems int
	}{
		"a step at the next level":            {steps + "- (4) **New.**\n", 0},
		"a step raised to the next level":     {"- (4) **Set [up](a.md).** Again.\n", 0},
		"another explanation, link and order": {"- (3) **Restart.**\n- (2) **Set [up](b.md).** Soon.\n", 0},
		"a step at the released level":        {steps + "- (3) **New.**\n", 1},
		"a step at an earlier level":          {steps + "- (2) **New.**\n- (4) **Newer.**\n", 1},
		"a step in place of another":          {"- (2) **New.**\n- (3) **Restart.**\n", 1},
		"a step for another language too":     {steps + "### Java\n- (3) **Restart.**\n", 1},
		"a step without a level":              {steps + "- **New.**\n", 1},
		"a step without words in bold":        {steps + "- (3) New.\n", 1},
	} {
		current, malformed := parse(c.steps)
		if hidden := hiddenActions(released, current); len(hidden)+len(malformed) != c.problems {
			t.Errorf("%s: %v are hidden and %q malformed, want %d in all", name, hidden, malformed, c.problems)
		}
	}
}
