package schema

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
)

// DefaultAgentUser is the user that setup creates unless it is given another. Removal drops no other user.
const DefaultAgentUser = "concordat_agent"

// Admin is an administrator's session in one database. It is not safe for concurrent use.
type Admin interface {
	// Inspect reads the database's state. The agent's user may call it too.
	Inspect(ctx context.Context) (State, error)
	// Check runs the dialect's list of checks in read-only transactions, which end on the server too when ctx expires.
	// Any account may call it. The Admin is of no other use afterwards.
	Check(ctx context.Context) Report
	// Plan checks the database and returns what setup would do. It changes nothing, and keeps other setups out until Close.
	Plan(ctx context.Context, options Options) (*Plan, error)
	// Apply runs a plan, or returns its problems.
	Apply(ctx context.Context, plan *Plan) error

	// ReadInstance describes this instance of a database that is set up.
	ReadInstance(ctx context.Context) (Instance, error)
	// LockForDrain begins a drain. The server releases the lock by itself soon after expiry. The Admin must stay open until
	// the lock is released, and is of no other use afterwards.
	// If isBrief is set, the libraries wait for the drain during its first 3 s, instead of failing.
	LockForDrain(ctx context.Context, expiry time.Time, isBrief bool) (DrainLock, error)
	// CloseInstance makes this instance of the database refuse new branches, until the next setup. Its copies stay open,
	// and a restart makes another instance.
	CloseInstance(ctx context.Context) error

	// EndRunningBranches ends the sessions whose branches are not prepared, which rolls those back.
	EndRunningBranches(ctx context.Context) error

	// CheckRemoval returns an error unless the session can remove the schema. It keeps setups out until Close.
	CheckRemoval(ctx context.Context) error
	// Abandon rolls back Concordat's prepared branches, whatever their decision was, and deletes the markers.
	Abandon(ctx context.Context) error
	// Drop removes what setup has created, or else returns what it has to wait for.
	Drop(ctx context.Context) (obstacles []string, err error)

	// ReadRow reads the row of a participant that Inspect has found.
	ReadRow(ctx context.Context, participant string) (Row, error)
	// Renew atomically gives a participant a new incarnation, an empty journal, and no stamp. No instance is admitted then.
	Renew(ctx context.Context, participant, incarnation string) error

	Close() error
}

// State says whether a database is set up, and who uses it.
type State struct {
	Installed
	// UpToDate means that setup would change no table and no routine.
	UpToDate bool
	// Clusters has the cluster id of each participant. It is empty for one that no cluster has accepted yet.
	Clusters map[string]string
	// AgentConnected means that an agent has a session in the database.
	AgentConnected bool
}

// Options says who will use a database.
type Options struct {
	// AgentUser is the user of the agents. If it is empty, they use the administrator's own, as in development.
	AgentUser string
	// AgentPassword is needed if AgentUser does not exist. An existing user keeps its password.
	AgentPassword string
	// VerifyPassword makes Plan try to log in with AgentPassword if the user exists.
	VerifyPassword bool
	// AppUsers are the existing users whose transactions may take part.
	AppUsers []string
	// AdmitsAnyUser lets every PostgreSQL role take part whose branches the agent can settle, until a setup without this
	// option. It is meant for development, because it also admits the applications of the server's other databases.
	AdmitsAnyUser bool
	// Participants are added to the database. Without any, the first agent that connects adds its own.
	Participants []string
	// Settings declares the scope in which functions change each PostgreSQL setting: "transaction" or "session".
	// Earlier declarations of other settings stay.
	Settings map[string]string
	// Accept has AcceptableNames. The database stores the objects that these findings have now.
	Accept []string
	// WarnsOfUnaccepted lets a first setup continue without acceptances, as a later one does. It is meant for development.
	WarnsOfUnaccepted bool
	// AllowsDebugTimeouts makes the database accept the timeouts of 'concordat dev --debug', until a setup without this option.
	AllowsDebugTimeouts bool
	// AllowPublished declares that the subscribers of PostgreSQL's publications can cope with Concordat's tables.
	AllowPublished bool
	// AllowUntestedMariaDB lists release series, such as "12.3", on which branches may run although Concordat has not been
	// tested with them. The database stores this consent, which may precede an upgrade.
	AllowUntestedMariaDB []string
	// AllowExperimentalMariaDB accepts that schema changes on MariaDB need precautions. Setup requires this consent once
	// on every version of MariaDB, and stores it. Other servers ignore it.
	AllowExperimentalMariaDB bool
}

// Plan is what setup has found, and what it will do.
type Plan struct {
	Database     string
	From, To     int // schema versions
	CreatesAgent bool
	Clusters     map[string]string // as in State
	Problems     []error           // each forbids the setup
	Warnings     []string          // what the administrator should know
	Findings     Findings          // the results of the list of checks, which Problems and Warnings include
	Statements   []string
	Script       string // Statements, for the database's command-line client

	lacksNamed bool // as in Report
}

// OutdatedScript is the error of a Script that is run after another setup, whose routines it would replace by its own.
const OutdatedScript = "this script is for another schema version than the database has: print it again with the newest release"

// UnnamedApplications is the problem of an upgrade that would lock out applications, unless they are added to Options.AppUsers.
type UnnamedApplications struct{ Roles []string }

func (e *UnnamedApplications) Error() string {
	return "after this upgrade, only the roles named with --app-user can take part in transactions. These can take part now, and are not named: " +
		oneLine(strings.Join(e.Roles, ", ")) + ". Name each that belongs to an application of this database. " +
		"To leave one out, first revoke its access to this database or to its tables and SECURITY DEFINER functions"
}

// Add appends a statement.
func (p *Plan) Add(format string, args ...any) {
	p.Statements = append(p.Statements, fmt.Sprintf(format, args...))
}

// Require records a problem, as one line, unless ok.
func (p *Plan) Require(ok bool, format string, args ...any) {
	if !ok {
		p.Problems = append(p.Problems, errors.New(oneLine(fmt.Errorf(format, args...).Error())))
	}
}

// Warn records a warning.
func (p *Plan) Warn(format string, args ...any) {
	p.Warnings = append(p.Warnings, fmt.Sprintf(format, args...))
}

// Note records the result of the list of checks.
func (p *Plan) Note(report Report) {
	p.Findings = report.Findings
	p.Require(!report.LacksRequired, "a check that setup requires could not run: see the warnings")
	p.lacksNamed = report.LacksNamed

	for _, finding := range report.Findings.In(Blocker) {
		p.Require(false, "%s", finding)
	}
	for _, finding := range report.Findings.In(WrongData, Refused, Other, NotRun, NotReadable, NotAnalyzed) {
		if finding.Name == "" { // the others are left to Review
			p.Warn("%s", finding)
		}
	}
}

// CreateAgent records that the plan creates the agent's user, and checks its password. The password must be ASCII,
// because clients normalize and encode other characters in different ways.
func (p *Plan) CreateAgent(options Options) {
	p.CreatesAgent = true
	p.Require(options.AgentPassword != "",
		"the user %s does not exist, and needs a password: add --agent-password-file FILE. If FILE is missing, it is created with a random password", options.AgentUser)

	isUnprintable := func(r rune) bool { return r < ' ' || r > '~' }
	p.Require(!strings.ContainsFunc(options.AgentPassword, isUnprintable), "the agent's password must consist of printable ASCII characters")
}

// NewParticipants returns those of the wanted names that the database lacks. They need no escaping. If the database
// will have several, it warns, because applications that do not name their participant then fail.
func (p *Plan) NewParticipants(wanted []string, state State) (names []string) {
	for _, name := range wanted {
		err := fsm.CheckParticipant("--participant", name)
		p.Require(err == nil, "%w", err)
		if _, exists := state.Clusters[name]; err == nil && !exists && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}

	if all := slices.AppendSeq(slices.Clone(names), maps.Keys(state.Clusters)); len(names) > 0 && len(all) > 1 {
		slices.Sort(all)
		p.Warn("the database will have several participants: %s. Interactive transactions fail in each application that does not name its own", strings.Join(all, ", "))
	}
	return names
}

// WarnOfExcluded names the users who may write to the database, but cannot take part in its transactions.
func (p *Plan) WarnOfExcluded(users []string) {
	if len(users) > 0 {
		p.Warn("these users may write, but cannot take part in interactive transactions: %s. To admit one, repeat this command with --app-user NAME",
			strings.Join(users, ", "))
	}
}

// Err returns all problems as one error, or nil.
func (p *Plan) Err() error {
	if len(p.Problems) == 0 {
		return nil
	}

	err := fmt.Errorf("database %s cannot be set up, and nothing was changed", p.Database)
	for _, problem := range p.Problems {
		err = fmt.Errorf("%w\n- %w", err, problem)
	}
	return err
}

// Setup makes a plan and applies it.
func Setup(ctx context.Context, admin Admin, options Options) error {
	plan, err := admin.Plan(ctx, options)
	if err != nil {
		return err
	}
	return admin.Apply(ctx, plan)
}

const (
	pollInterval = 200 * time.Millisecond
	// disconnectTime is how long a server may take to notice that an agent has exited, and an agent to reconnect.
	disconnectTime = 3 * time.Second
)

// HasLiveAgent reports whether an agent is connected, and stays so for a few seconds.
func HasLiveAgent(ctx context.Context, admin Admin) (bool, error) {
	for start := time.Now(); ; {
		waited := time.Since(start)
		state, err := admin.Inspect(ctx)
		if err != nil || !state.AgentConnected || waited >= disconnectTime {
			return state.AgentConnected, err
		}
		if err := retry.Sleep(ctx, pollInterval); err != nil {
			return true, err
		}
	}
}

// Remove stops new branches, waits for the open ones for at most wait, and drops the schema. With force it abandons the
// prepared branches instead of waiting for their decisions. It does not wait for branches that no agent is there to settle.
func Remove(ctx context.Context, admin Admin, wait time.Duration, force bool) error {
	if force {
		// A running cluster may have committed the other branches of their transactions.
		switch live, err := HasLiveAgent(ctx, admin); {
		case err != nil:
			return err
		case live:
			return errors.New("an agent is connected, and will settle the open branches as the cluster has decided: repeat this command without --force. " +
				"If the cluster is gone for good, stop its agents and nodes first")
		}
	}

	if err := admin.CheckRemoval(ctx); err != nil {
		return err
	}
	if err := admin.CloseInstance(ctx); err != nil {
		return err
	}

	start := time.Now()
	lastUseful := start // when waiting could last have helped
	for {
		if force {
			if err := admin.Abandon(ctx); err != nil {
				return err
			}
		}
		obstacles, err := admin.Drop(ctx)
		if err != nil || len(obstacles) == 0 {
			return err
		}

		state, err := admin.Inspect(ctx)
		if err != nil {
			return err
		}
		if state.AgentConnected || force || slices.Contains(obstacles, RunningTransaction) {
			lastUseful = time.Now()
		} else if time.Since(lastUseful) >= disconnectTime {
			return stillInUse(obstacles, "No agent is connected. Start one")
		}

		if time.Since(start) >= wait || retry.Sleep(ctx, pollInterval) != nil {
			return stillInUse(obstacles, "Check that an agent runs and that 'concordat alerts list' is empty")
		}
	}
}

func stillInUse(obstacles []string, advice string) error {
	return fmt.Errorf("the database now refuses new branches, but the schema is still in use:\n- %s\n%s, then repeat this command. "+
		"If the cluster is gone for good, or was that of 'concordat dev', --force rolls the branches back. To keep using the database instead, run %s",
		strings.Join(obstacles, "\n- "), advice, SetupCommand)
}

// RunningTransaction is the only obstacle to Admin.Drop that ends without an agent.
const RunningTransaction = "a running transaction uses Concordat's tables"

// MarkersAfterRecovery explains why a removal can wait although the cluster is healthy.
const MarkersAfterRecovery = "After a recovery or restore, the cluster keeps older markers for its --retention (an hour by default), " +
	"counted from when the last lost decision was resolved."

// Obstacles describes the branches that Admin.Drop waits for, given the ids of the prepared ones' transactions.
// A marker is the only proof that its branch has committed, so it must stay until the agent has told the cluster.
func Obstacles(prepared []string, markers int) (list []string) {
	if len(prepared) > 0 {
		list = append(list, fmt.Sprintf("prepared branches: %d, such as that of transaction %s", len(prepared), prepared[0]))
	}
	if markers > 0 {
		list = append(list, fmt.Sprintf("markers that the agent has not deleted yet: %d. %s", markers, MarkersAfterRecovery))
	}
	return list
}
