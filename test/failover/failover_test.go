package failover

import (
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/seed"
)

// Where the agents run.
const (
	inNodes  = "in-nodes"
	separate = "separate"
)

// testCase is a fault and what must follow. It begins while the load runs.
type testCase struct {
	name string
	run  func(s *system)
	// setups names those to which it applies.
	setups []string
	// needsThreeAgents leaves out the separate agent, of which there is one.
	needsThreeAgents bool
	options
}

var (
	every        = []string{"patroni", "patroni-sync", "postgres", "postgres-sync", "mariadb", "mariadb-sync", "mysql", "mysql-sync"}
	asynchronous = []string{"postgres", "mariadb", "mysql"} // and without Patroni
	binaryLog    = []string{"mariadb", "mysql"}
)

var cases = []testCase{
	{name: "switchover", run: switchover, setups: every},
	{name: "restart", run: restart, setups: every},
	{name: "crash", run: crash, setups: every},
	{name: "lag", run: lag, setups: every},
	{name: "former-primary", run: formerPrimary, setups: every},
	{name: "snapshot", run: snapshot, setups: every},
	{name: "leader-killed", run: leaderKilled, setups: every},

	{name: "with-the-leader", run: withTheLeader, setups: asynchronous, needsThreeAgents: true},
	{name: "undelivered", run: undelivered, setups: asynchronous},
	{name: "undelivered-and-lost", run: undeliveredAndLost, setups: asynchronous},
	{name: "all-restarted", run: allRestarted, setups: asynchronous},
	{name: "all-restarted-after-loss", run: allRestartedAfterLoss, setups: asynchronous},
	{name: "open-connections", run: openConnections, setups: asynchronous},
	{name: "idle", run: idle, setups: asynchronous},
	{name: "silent-primary", run: silentPrimary, setups: []string{"postgres-sync", "mariadb-sync", "mysql-sync"}},

	{name: "setting", run: setting, setups: asynchronous, options: options{agentArgs: acceptLostCommits}},
	{name: "long-outage", run: longOutage, setups: asynchronous, options: options{serverArgs: shortRetention}},
	{name: "cannot-tell", run: cannotTell, setups: asynchronous, options: options{agentArgs: acceptLostCommits, serverArgs: shortRetention}},
	{name: "list-survives", run: listSurvives, setups: asynchronous},

	{name: "copy", run: copyPreparesNothing, setups: asynchronous},
	{name: "wrong-address", run: wrongAddress, setups: asynchronous, needsThreeAgents: true},
	{name: "wrong-address-new-leader", run: wrongAddressNewLeader, setups: asynchronous},
	{name: "two-primaries", run: twoPrimaries, setups: asynchronous, needsThreeAgents: true},

	{name: "prepare-waits", run: prepareWaits, setups: []string{"postgres-sync"}},
	{name: "multi-host", run: multiHost, setups: []string{"postgres-sync"}, options: options{dsn: bothHosts}},
	{name: "clean-stop", run: cleanStop, setups: []string{"patroni", "patroni-sync"}},
	{name: "read-only", run: readOnly, setups: binaryLog},
	{name: "still-applying", run: stillApplying, setups: binaryLog},
	{name: "optimize", run: optimize, setups: binaryLog},
	{name: "server-uid", run: serverUID, setups: []string{"mariadb"}},
}

var (
	acceptLostCommits = []string{"--accept-lost-commits"}
	shortRetention    = []string{"--retention", "1s"}
)

// alwaysInShortForm names the setups in which the short form runs all cases that apply to every setup.
var alwaysInShortForm = []string{"patroni", "patroni-sync", "mariadb", "mysql"}

// gate names the tests of 'make test-databases'.
var gate = []string{
	"postgres/switchover/in-nodes",
	"mariadb/crash/separate",
	"postgres/lag/in-nodes",
	"mariadb/former-primary/in-nodes",
	"mariadb/snapshot/in-nodes",
	"postgres/leader-killed/separate",
	"postgres/setting/in-nodes",
	"mariadb/copy/separate",
	"postgres/wrong-address/in-nodes",
	"postgres-sync/prepare-waits/separate",
}

// test is a case in a setup, with its agents in one place.
type test struct {
	setup setup
	testCase
	agents string
}

func (t test) String() string { return t.setup.name + "/" + t.name + "/" + t.agents }

// inShortForm reports whether the short form has the test of cases[i]. Where it leaves out setups and places of the
// agents, it takes them in turn, and the seed says which comes first.
func (t test) inShortForm(i int) bool {
	turn := i + int(seed.Value%1000)
	position := slices.Index(t.setups, t.setup.name)
	if !t.needsThreeAgents && t.agents != []string{inNodes, separate}[(turn+position)%2] {
		return false
	}

	inTurn := t.setups
	if slices.Equal(t.setups, every) {
		if slices.Contains(alwaysInShortForm, t.setup.name) {
			return true
		}
		inTurn = slices.DeleteFunc(slices.Clone(every), func(name string) bool { return slices.Contains(alwaysInShortForm, name) })
	}
	return t.setup.name == inTurn[turn%len(inTurn)]
}

func TestFailover(t *testing.T) {
	if !slices.Contains([]string{"gate", "short", "full"}, *form) {
		t.Fatalf("-form is %q; want gate, short or full", *form)
	}

	for _, setup := range setups {
		for i, c := range cases {
			for _, agents := range []string{inNodes, separate} {
				test := test{setup, c, agents}
				exists := slices.Contains(c.setups, setup.name) && (agents == inNodes || !c.needsThreeAgents)
				inForm := map[string]bool{"gate": slices.Contains(gate, test.String()), "short": test.inShortForm(i), "full": true}
				if !exists || !inForm[*form] {
					continue
				}

				t.Run(test.String(), func(t *testing.T) {
					t.Parallel()
					c.run(start(t, setup, agents == inNodes, c.options))
				})
			}
		}
	}
}

// A misspelled name would silently leave a test out.
func TestNames(t *testing.T) {
	for _, name := range gate {
		parts := strings.Split(name, "/")
		exists := slices.ContainsFunc(cases, func(c testCase) bool {
			return slices.Contains(c.setups, parts[0]) && c.name == parts[1] && (parts[2] == inNodes || parts[2] == separate && !c.needsThreeAgents)
		})
		if !exists {
			t.Errorf("the gate names %s, which does not exist", name)
		}
	}

	for _, c := range cases {
		for _, name := range c.setups {
			if !slices.ContainsFunc(setups, func(s setup) bool { return s.name == name }) {
				t.Errorf("the case %s names the setup %s, which does not exist", c.name, name)
			}
		}
	}
}
