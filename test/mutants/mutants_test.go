package mutants

import (
	"errors"
	"flag"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/overlay"
)

var prove = flag.Bool("prove", false, "build the bugs in and run the suites on each (minutes)")

// suite is a test that must find bugs, starting at seed.Value.
type suite struct {
	pkg, test string
	args      []string
	// found matches the output for a detected bug. Other failures do not count.
	found *regexp.Regexp
}

// Each suite stops at its first failure.
var (
	simulated    = regexp.MustCompile(`seed \d+: \d+ violations, first: .*|panic: (fsm: invariant broken: .*|runtime error: .*)`)
	sim          = suite{"./test/sim", "TestSim$", []string{"-seeds", "160", "-minutes", "1"}, simulated}
	coordinators = suite{"./test/sim", "TestSimCoordinators$", sim.args, simulated}
	interactive  = suite{"./test/sim", "TestSimInteractive$", sim.args, simulated}
	restored     = suite{"./test/sim", "TestNodesRestoredInteractive$", sim.args, simulated}
	databases    = suite{"./test/sim", "TestSimDatabases$", []string{"-seeds", "160", "-minutes", "2"}, simulated}
	outage       = suite{"./test/sim", "TestHealthyParticipantStaysFree$", nil, simulated}
	backlog      = suite{"./test/sim", "TestCommitInTheBacklog$", nil, simulated}
	asserted     = regexp.MustCompile(`--- FAIL: .*`)
	driver       = suite{"./node/internal/twophase", "^Test", nil, asserted}
	batches      = suite{"./participant/internal/server", "Batch$", nil, asserted}
	machine      = suite{"./fsm", "Test(ReusedID|NextForget)$", nil, asserted}
	bothRestored = suite{"./test/sim", "TestNodesAndDatabaseRestored$", sim.args, simulated}
	pausing      = suite{"./test/sim", "TestSimPauses$", databases.args, simulated}
	resuming     = suite{"./test/inprocess", "TestResumeFailsUnlessThePauseHasLasted$", nil, asserted}
	stamped      = suite{"./test/inprocess", "TestServerWithAStampIsLeftAlone$", nil, asserted}
	disagreeing  = suite{"./test/inprocess", "TestDisagreementSurvivesTheLeader$", nil, asserted}
	impaired     = suite{"./cluster", "TestImpairedLeaderGivesWay$", nil, asserted}
	// This one runs all its cases: with two voters, an early commit fails the test but loses nothing.
	power = suite{"./cluster", "TestPowerFailsDuringTheLeadersWrite$", []string{"-test.failfast=false"}, regexp.MustCompile(`an acknowledged entry is lost`)}
)

// with returns a simulation that is restricted to the matching faults.
func (s suite) with(faults string) suite {
	s.args = append(slices.Clone(s.args), "-faults", faults)
	return s
}

// finders are the suites that find a bug soonest; sim finds the others.
var finders = map[string]suite{
	"commit-at-deadline": driver, "follower-says-never": driver, "stands-by-id": machine, "snapshot-forgets-attempts": machine,
	"abort-at-takeover": coordinators, "no-wait-die": coordinators, "batch-presumes-abort": backlog, "batch-acknowledges-all": batches, "locks-beside-down": outage,
	"any-name": sim.with("traffic misrouted"), "locks-not-restored": sim.with("participant killed"), "closed-is-open": sim.with("participant removed"), "remove-at-once": sim.with("participant removed"),
	"receipt-decides-alone": interactive, "refused-run-begins": interactive, "refusal-while-preparing": interactive, "commit-by-run": interactive,
	"unlogged-rollback": interactive, "own-not-confirmed": interactive, "since-ignored": interactive, "marker-deleted-early": interactive,
	"older-generation-presumed": restored, "leader-counted-early": power, "single-voter-does-not-wait": power, "impaired-leader-stays": impaired,

	"evidence-above-watermark": stuck, "journal-above-watermark": stuck, "record-above-watermark": stuck, "check-below-watermark": databases.with("restarts"),
	"deletes-on-any-server": flapping, "logged-watermark-stays": flapping, "old-vote": flapping, "commit-before-admission": flapping, "accepts-other-epoch": flapping,
	"shows-former-losses": flapping, "found-loss-unlisted": flapping, "check-skips-finished": flapping, "check-skips-unfinished": flapping, "check-skips-payloads": flapping,
	"admits-loss": flapping, "write-before-admission": flapping, "accepted-loss-blocks": databases,
	"drop-leaves-no-trace": late, "admits-incomplete": late, "setting-covers-cannot-tell": late, "presumes-after-incomplete": late,
	"presumes-payload-after-incomplete": databases.with("had stopped"),
	"old-receipt":                       databases.with("stays up"), "agent-stays-behind": databases.with("stays up"), "presumes-for-former-primary": databases.with("sleeps"),
	"minority-chooses": databases.with("one agent"), "displaces-working-primary": databases.with("an agent stays"), "turns-to-dump": databases.with("dump"),
	"leader-forgets-disagreement": disagreeing, "silence-ends-disagreement": disagreeing,
	"restored-admits-any": bothRestored, "restored-check-complete": bothRestored,

	"pause-holds-nothing": pausing, "pause-does-not-drain": pausing, "resume-without-quorum": resuming, "stamped-server-checked": stamped, "inquires-at-point": stamped,
}

// The faults of databases that find several bugs.
var (
	stuck    = databases.with("watermark is stuck")
	flapping = databases.with("quick succession")
	late     = databases.with("failover after the retention")
)

// Every protocol rule must have a bug, and every edit must be guarded by On.
func TestList(t *testing.T) {
	rules := map[string]bool{}
	for _, b := range bugs {
		rules[b.rule] = true
		for _, e := range b.code {
			if !strings.Contains(e.New+e.End, `mutants.On("`+b.name+`")`) {
				t.Errorf("%s: the edit of %s is not guarded by mutants.On", b.name, e.File)
			}
		}
	}

	heading := regexp.MustCompile(`(?m)^### ([A-Z]\d+) `)
	for _, page := range []string{"protocol", "interactive-protocol", "failover"} {
		text, err := os.ReadFile(filepath.Join(root, "docs/design", page+".md"))
		headings := heading.FindAllStringSubmatch(string(text), -1)
		if len(headings) == 0 {
			t.Errorf("%s.md has no rules: %v", page, err)
		}
		for _, match := range headings {
			if rule := match[1]; !rules[rule] && exempt[rule] == "" {
				t.Errorf("no bug breaks %s", rule)
			}
		}
	}
}

// exempt says why a rule has no bug.
var exempt = map[string]string{
	"A1": "it only defines the names of branches",
	"A9": "it only frees locks sooner than the branch's timeout would",
}

// Every edit must still match the product's source.
func TestEditsApply(t *testing.T) { writeOverlay(t) }

// writeOverlay writes the overlay with all bugs and returns its path.
func writeOverlay(t *testing.T) string {
	t.Helper()
	var edits []overlay.Edit
	for _, b := range bugs {
		edits = append(edits, b.code...)
	}
	file, err := overlay.Write(root, t.TempDir(), "github.com/concordat-tx/concordat/test/mutants", edits)
	if err != nil {
		t.Fatal(err)
	}
	return file
}

const root = "../.."

// TestBugs runs a suite with each bug.
func TestBugs(t *testing.T) {
	if !*prove {
		t.Skip("only with -prove (make soak PARTS=mutants): it takes minutes")
	}
	binaries := t.TempDir() + "/"
	build := exec.CommandContext(t.Context(), "go", "test", "-vet=off", "-ldflags=-w", "-overlay", writeOverlay(t), "-c", "-o", binaries, sim.pkg, machine.pkg, driver.pkg, power.pkg, batches.pkg, resuming.pkg, mysqlAgent, postgresAgent)
	build.Dir = root
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	for _, b := range bugs {
		t.Run(b.name, func(t *testing.T) {
			t.Parallel()
			s, known := finders[b.name]
			if !known {
				s = sim
			}
			began := time.Now()
			out, failed := run(t, s, binaries, b.name)
			found := s.found.FindString(out)
			if !failed || found == "" {
				t.Fatalf("%s (%s) is not found by %s of %s %v:\n%s", b.name, b.rule, s.test, s.pkg, s.args, summarize(out))
			}
			t.Logf("%s, found by %s in %s: %s", b.rule, s.pkg, time.Since(began).Round(time.Second), found)
		})
	}
	// Control: without a bug, the same binaries must pass the first seeds.
	controls := []suite{sim, coordinators, interactive, databases, machine, driver, power, batches, bothRestored, pausing, resuming, stamped, disagreeing, impaired}
	for _, s := range slices.AppendSeq(controls, maps.Values(agentSuites)) {
		t.Run("none "+filepath.Base(s.pkg)+" "+strings.TrimSuffix(s.test, "$"), func(t *testing.T) {
			t.Parallel()
			if s.pkg == sim.pkg {
				s.args = append(slices.Clone(s.args), "-seeds", "8")
			}
			if out, failed := run(t, s, binaries, ""); failed {
				t.Errorf("the unbroken build fails on the same seeds:\n%s", summarize(out))
			}
		})
	}
}

// summarize returns the failure messages, rerun commands and tail of a suite's output.
func summarize(out string) string {
	verdicts := regexp.MustCompile(`(?m)^.*(violations, first|again: |panic: |not within|DATA RACE).*$`).FindAllString(out, 10)
	return strings.Join(verdicts, "\n") + "\n...\n" + out[max(0, len(out)-4000):]
}

// run runs a suite with one bug, or none. It runs one seed at a time, and stops at the first seed that fails.
func run(t *testing.T, s suite, binaries, bug string) (out string, failed bool) {
	t.Helper()
	args := append([]string{"-test.run", s.test, "-test.failfast", "-test.parallel", "1", "-test.timeout", "20m"}, s.args...)
	cmd := exec.CommandContext(t.Context(), binaries+filepath.Base(s.pkg)+".test", args...)
	cmd.Dir = filepath.Join(root, s.pkg)
	cmd.Env = append(os.Environ(), Variable+"="+bug)
	text, err := cmd.CombinedOutput()
	if _, exited := errors.AsType[*exec.ExitError](err); err != nil && !exited {
		t.Fatalf("run %s: %v", s.pkg, err)
	}
	return string(text), err != nil
}
