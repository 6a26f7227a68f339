package upgrade

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/releases"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// These are the oldest release whose data must open, and the oldest whose libraries must keep working.
func TestUpgradeFromOldestRelease(t *testing.T) {
	testgroup.Gate(t)
	for _, commit := range []string{releases.Listed(t, root)[0], releases.OldestLibraries} {
		t.Run(commit, func(t *testing.T) { upgradeFrom(t, commit) })
	}
}

func TestUpgradeFromLaterReleases(t *testing.T) {
	for _, commit := range releases.Listed(t, root)[1:] {
		if commit != releases.OldestLibraries {
			t.Run(commit, func(t *testing.T) { upgradeFrom(t, commit) })
		}
	}
}

func upgradeFrom(t *testing.T, commit string) {
	tree := releases.CheckOut(t, root, commit)
	older := release{binary: build(t, tree), hasSupportedLibraries: slices.Contains(releases.SupportedLibraries(t, root), commit)}
	_, highest, _ := strings.Cut(run(t, tree, older.binary, "version"), "cluster versions up to ")
	_, err := fmt.Sscanf(highest, "%d", &older.maxVersion)
	must(t, err)

	s := startServers(t)
	t.Run("cluster", func(t *testing.T) { upgradeCluster(t, s, tree, older) })
	t.Run("dev", func(t *testing.T) { upgradeDev(t, s, tree, older) })
}

// installation is a secured cluster with its databases and applications.
type installation struct {
	*rollout
	t *testing.T
	// The nodes run the agents of the busy databases. The others have separate agents, which are stopped to leave branches in doubt.
	busy, inDoubt    []*database
	hasCurrentSchema bool // from the start
	token            string
	applications     []*localcluster.Process // those of the busy databases that are running
	started          int                     // counts them, including the stopped ones
}

// The key-value stores that take part in the transfers of the two groups of databases.
const busyStore, inDoubtStore = "store", "store-in-doubt"

// upgradeCluster follows docs/operate/upgrade.md. No transfer may fail meanwhile.
func upgradeCluster(t *testing.T, s servers, tree string, older release) {
	newer := thisTree()
	olderApplication, newerApplication := buildWithLibrary(t, applicationSource, tree), buildWithLibrary(t, applicationSource, root)

	in := install(t, s, older)
	in.awaitVersion(older.maxVersion)
	in.leaveInDoubt(olderApplication)
	in.startApplication(olderApplication, "interactive", 0)
	in.startApplication(olderApplication, "interactive", 1)
	in.startApplication(olderApplication, "submitted", 0)
	in.awaitCommits()
	audit := in.mustRun(older, "audit", "-o", "jsonl")

	// Step 1, and a library that is upgraded too early.
	in.mustRun(older, "cluster", "backup", filepath.Join(t.TempDir(), "backup"))
	early := in.transfer(newerApplication, "interactive", "early", in.busy, busyStore, 0, "-once")
	in.Restart(early)
	if early.Wait() != nil && !strings.Contains(early.Tail(2000), "concordat database setup") {
		t.Errorf("the new library does not say what to upgrade: %s", early.Tail(2000))
	}

	// Step 2. Libraries that the routines no longer serve must stop their interactive transactions first.
	transfers := committed(t, early)
	if !older.hasSupportedLibraries {
		transfers = append(transfers, in.stopApplications(2)...)
	}
	complaints := in.complaints(older)
	for _, d := range slices.Concat(in.busy, in.inDoubt) {
		in.upgradeSchema(d, older, newer)
	}
	in.awaitCommits()

	in.wantStepsForNewAdvice(older, complaints)
	if !older.hasSupportedLibraries {
		stale := in.transfer(olderApplication, "interactive", "stale", in.busy, busyStore, 0, "-once")
		in.Restart(stale)
		if stale.Wait() != nil && !strings.Contains(stale.Tail(2000), "Upgrade the library") {
			t.Errorf("the older library does not say what to upgrade: %s", stale.Tail(2000))
		}
		transfers = append(transfers, committed(t, stale)...)
		olderApplication = newerApplication
	}

	// Steps 3 and 4, after a downgrade while one node still has the older release.
	var nodes []*localcluster.Process
	for _, n := range in.Nodes {
		nodes = append(nodes, n.Process)
	}
	in.upgradeAndDowngrade(older, newer, nodes[1:])
	in.roll(newer, nodes...)
	in.awaitVersion(fsm.MaxVersion)

	// Step 5. The new agents settle what the old ones have left.
	in.roll(newer, slices.DeleteFunc(in.Processes(), func(p *localcluster.Process) bool { return slices.Contains(nodes, p) })...)
	in.startApplication(newerApplication, "interactive", 1)
	in.startApplication(newerApplication, "submitted", 0)
	in.awaitCommits()
	in.wantLedgers(in.busy, busyStore, append(transfers, in.stopApplications(len(in.applications))...))
	in.wantLedgers(in.inDoubt, inDoubtStore, []string{"shop-interactive-1", "shop-submitted-1"})

	// Another team's agents may stay on the older release.
	for _, d := range in.inDoubt {
		in.replace(in.Participants[d.participant].Process, older)
	}
	in.Reachable(len(in.Participants) + len(in.busy))
	late := in.transfer(olderApplication, "interactive", "late", in.inDoubt, inDoubtStore, 0, "-once")
	in.Restart(late)
	must(t, late.Wait())
	in.wantLedgers(in.inDoubt, inDoubtStore, []string{"shop-interactive-1", "shop-late-1", "shop-submitted-1"})

	for _, d := range in.inDoubt {
		eventually.True(t, "the server of "+d.participant+" has no prepared branch", func() bool { return d.prepared(t, "") == 0 })
	}
	in.WantOneState()
	if now := in.mustRun(newer, "audit", "-o", "jsonl"); !strings.Contains(audit, "client/shop") || !strings.HasSuffix(now, audit) {
		t.Errorf("the audit log was\n%s\nand is\n%s", audit, now)
	}
	eventually.NoError(t, func() error {
		_, err := in.run(newer, "doctor")
		return err
	})
}

// install does with one release what an operator and a database administrator do.
func install(t *testing.T, s servers, with release) *installation {
	in := &installation{t: t, busy: s.newDatabases(t, ""), inDoubt: s.newDatabases(t, "-in-doubt")}
	cfg := localcluster.Config{Participants: []string{busyStore, inDoubtStore}, Databases: map[string]localcluster.Database{}}
	for _, d := range in.inDoubt {
		cfg.Participants = append(cfg.Participants, d.participant)
		cfg.Databases[d.participant] = localcluster.Database{Kind: d.kind, DSN: d.dsn(schema.DefaultAgentUser)}
	}

	var list []byte
	for _, d := range in.busy {
		list = fmt.Appendf(list, "%s: {%s: %q, allow-sql: true}\n", d.participant, d.kind, d.dsn(schema.DefaultAgentUser))
	}
	cfg.ServerArgs = []string{"--databases-file", writeFile(t, list)}

	for _, d := range slices.Concat(in.busy, in.inDoubt) {
		for _, user := range d.users { // the manual adds an application by repeating the setup
			report, err := setUp(t, d, with, user)
			must(t, err)
			in.hasCurrentSchema = strings.Contains(report, fmt.Sprintf("schema version %d.", pgschema.Current.Version()))
		}
		execute(t, d.admin, "GRANT INSERT ON ledger TO "+schema.DefaultAgentUser)
	}

	in.rollout = startRollout(t, with, cfg)
	in.progress = in.awaitCommits
	in.Reachable(len(in.Participants) + len(in.busy))
	in.mustRun(with, "access", "grant", "client/shop", "--participant", "*")
	in.token = in.mustRun(with, "token", "create", "client/shop")
	return in
}

func setUp(t *testing.T, d *database, with release, user string) (string, error) {
	return output(d.adminEnv(with), with.binary, "database", "setup", "--app-user", user,
		"--agent-password-file", writeFile(t, []byte(d.password)), "--allow-experimental-mariadb")
}

// adminEnv returns the variables of an administrator who has installed a release.
func (d *database) adminEnv(with release) []string {
	return []string{"CONCORDAT_ADMIN_DSN=" + d.adminDSN, "PATH=" + filepath.Dir(with.binary) + ":" + os.Getenv("PATH")}
}

// upgradeSchema repeats the first setup, and pastes the command that it advises, if any.
func (in *installation) upgradeSchema(d *database, older, newer release) {
	if _, err := setUp(in.t, d, newer, d.users[0]); err != nil {
		if advice := regexp.MustCompile(`(?m)^ +concordat database setup .*`).FindString(err.Error()); advice != "" {
			in.t.Log(err)
			_, err = output(d.adminEnv(newer), "sh", "-c", advice)
		}
		must(in.t, err)
	}

	if in.hasCurrentSchema {
		return
	}
	if _, err := setUp(in.t, d, older, d.users[0]); !strings.Contains(fmt.Sprint(err), "upgrade this program") {
		in.t.Errorf("%s: the older setup did not refuse the newer schema: %v", d.participant, err)
	}
}

// leaveInDoubt leaves three branches prepared in each of those databases, and their agents stopped. The cluster has committed
// those of an application and of an agent. The third transaction's caller died before it reached the cluster.
func (in *installation) leaveInDoubt(application string) {
	t := in.t
	store := in.Participants[inDoubtStore]
	must(t, store.Pause()) // its vote comes last

	var callers []*localcluster.Process
	kinds := []string{"interactive", "submitted"}
	for _, kind := range kinds {
		callers = append(callers, in.transfer(application, kind, kind, in.inDoubt, inDoubtStore, 0, "-once"))
		in.Restart(callers[len(callers)-1])
		in.awaitTransaction("shop-"+kind+"-1", "every database has voted", func(tx *pb.TransactionResponse) bool {
			return len(slices.DeleteFunc(tx.GetBranches(), func(b *pb.BranchStatus) bool { return b.GetVote() != pb.Vote_VOTE_PREPARED })) == len(in.inDoubt)
		})
	}

	for _, p := range callers {
		in.Kill(p)
	}
	for _, d := range in.inDoubt {
		in.Kill(in.Participants[d.participant].Process)
	}
	must(t, store.Resume())
	for _, kind := range kinds {
		in.awaitTransaction("shop-"+kind+"-1", "it has committed", func(tx *pb.TransactionResponse) bool { return tx.GetOutcome() == pb.Outcome_COMMIT })
	}

	orphan := in.transfer(application, "abandoned", "abandoned", in.inDoubt, inDoubtStore, 0)
	in.Restart(orphan, "CONCORDAT_SIGNING_KEYS="+strings.Repeat("key", 11))
	must(t, orphan.Wait())
	for _, d := range in.inDoubt {
		if n := d.prepared(t, "shop-"); n != 3 {
			t.Fatalf("%s has %d prepared branches", d.participant, n)
		}
	}
}

func (in *installation) awaitTransaction(id, what string, ok func(*pb.TransactionResponse) bool) {
	eventually.True(in.t, id+": "+what, func() bool {
		tx, err := in.Client.Get(in.t.Context(), &pb.GetRequest{Id: id})
		return err == nil && ok(tx)
	})
}

// run runs an operator's command.
func (in *installation) run(with release, args ...string) (string, error) {
	return output([]string{"CONCORDAT_CREDENTIALS=" + string(in.Credentials), "CONCORDAT_NODES=" + strings.Join(in.Addresses(), ",")}, with.binary, args...)
}

func (in *installation) mustRun(with release, args ...string) string {
	in.t.Helper()
	out, err := in.run(with, args...)
	must(in.t, err)
	return out
}
