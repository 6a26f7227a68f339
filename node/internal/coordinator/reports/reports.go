package reports

import (
	"regexp"
	"strings"
	"sync/atomic"
	"time"
	"unicode"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator/byname"
	"github.com/concordat-tx/concordat/node/internal/coordinator/deadlocks"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/recent"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// An interactive transaction that rolls back before its Submit leaves no record in the log. So that developers can
// find it, callers send reports, and the leader keeps the latest ones in memory. No decision depends on them.
// A caller that dies sends none, so the leader adds one when an agent finds the branches of such a run.

const (
	// The leader keeps this many reports of each caller. Faults, rollbacks, commits after a retry and other commits have
	// separate lists, so that the frequent kinds do not displace the rare ones.
	keptRollbacks, keptRetries, keptCommits = 250, 250, 100
	// Slow commits, slow deliveries and a sample of each name's commits have lists too, for the same reason.
	keptSlow, keptSamples = 250, 250

	maxReportDuration = 24 * time.Hour
	maxReportCalls    = 16
	maxCallService    = 64 // bytes
	maxErrorName      = 48 // bytes
)

var errorNamePattern = regexp.MustCompile(`^[a-z][a-z0-9]*(-[a-z0-9]+)*$`)

// Deps is what a Store needs.
type Deps struct {
	State     *replicated.State
	Clients   *participants.Clients
	Deadlocks *deadlocks.Detector
	Counts    *Counts
	ByName    *byname.Table
	Metrics   *metrics.Leader
	Log       hclog.Logger
	// AlertAfter is how long an outage may last before its alert fires.
	AlertAfter time.Duration
}

// Store holds the latest reports of one leadership. It is safe for concurrent use.
type Store struct {
	Deps
	unlisted  unlistedBranches
	abandoned abandonedRuns
	lines     *endingLog

	// These lists are by caller.
	faults, rolledBack, retried, slow, slowlyDelivered, committed, sampled recent.List[*reported]
	released                                                               recent.List[release]
}

// New returns an empty Store.
func New(d Deps) *Store {
	s := &Store{Deps: d, lines: newEndingLog(d.Log)}
	s.faults.PerCaller = keptRollbacks
	s.rolledBack.PerCaller = keptRollbacks
	s.retried.PerCaller = keptRetries
	s.slow.PerCaller = keptSlow
	s.slowlyDelivered.PerCaller = keptSlow
	s.committed.PerCaller = keptCommits
	s.sampled.PerCaller = keptSamples
	s.abandoned.latest.PerCaller = keptRollbacks
	s.released.PerCaller = keptRollbacks
	s.unlisted.latest.PerCaller = keptUnlisted
	return s
}

// WriteLog logs the faults, rollbacks and slow commits until the leadership ends.
func (s *Store) WriteLog() { s.lines.run(s.State.Ctx) }

// Housekeep does the work that depends on time. Call it about once a second.
func (s *Store) Housekeep() {
	s.countAbandoned(s.patience())
	s.ByName.ForgetIdle()
}

// Close counts and logs what the next leader would not know. WriteLog must have returned.
func (s *Store) Close() {
	s.countAbandoned(0)
	s.lines.flush()
}

// reported is a report with what the leader knew when it arrived. Only its atomic fields change.
type reported struct {
	id, caller string // the caller of an abandoned run is unknown
	report     *pb.Report
	endedAt    time.Time
	run        string // set only if the run was abandoned or released

	participants []string          // sorted, and each once
	endedWait    *deadlocks.Ending // that caused its failure, or nil

	isWithdrawn atomic.Bool // the caller of this abandoned run has turned up

	// The remaining fields are set only if the transaction has a decision.
	outcome             pb.Outcome
	reason              *pb.Reason
	commitTook          time.Duration
	restarts            uint32
	conflicts, slowVote ending.Delay                 // zero unless they explain a slow commit
	isSubmitted         bool                         // it is not interactive
	delivery            atomic.Pointer[ending.Delay] // nil while a branch awaits the decision
}

// release says where a run had prepared work when its caller gave it up. A report does not name these databases, but
// the Release that comes just before it has their receipts.
type release struct {
	id, run      string
	participants []string
	endedWait    *deadlocks.Ending // or nil
}

// NoteRelease remembers the participants of a released run for its report. It ignores names that are not registered.
func (s *Store) NoteRelease(caller *access.Caller, id, run string, participants []string) {
	r := release{id: id, run: run, endedWait: s.Deadlocks.EndingOf(receipt.RunKey(id + ":" + run))}
	for _, name := range distinct(participants) {
		if p := s.State.Participant(name); p != nil {
			r.participants = append(r.participants, p.Name)
		}
	}
	s.released.Add(caller.String(), r)
	s.abandoned.noteCallerLives(id, run)
}

// Clean returns the valid parts of a report, which may be nil, with the given name and without its counts. The result has
// a bounded size, and is safe to print on a terminal.
func (s *Store) Clean(caller *access.Caller, name string, r *pb.Report) *pb.Report {
	clean := &pb.Report{Name: cleanName(name), Duration: cleanDuration(r.GetDuration()), Retries: r.GetRetries()}
	if _, known := pb.Report_Failure_name[int32(r.GetFailure())]; known && r.GetFailure() != pb.Report_ABANDONED {
		clean.Failure = r.GetFailure()
	}
	if name := r.GetErrorName(); clean.GetFailure() != pb.Report_FAILURE_UNSPECIFIED && len(name) <= maxErrorName && errorNamePattern.MatchString(name) {
		clean.ErrorName = &name
	}
	// A caller must not blame a database that it may not use, nor learn from the list whether the database exists.
	if name := r.GetParticipant(); name != "" && caller.SeesParticipant(name) && s.State.Participant(name) != nil {
		clean.Participant = name
	}
	clean.Calls, clean.OmittedCalls = cleanCalls(r)
	if t := r.GetTiming(); t != nil {
		clean.Timing = &pb.Report_Timing{Waited: cleanDuration(t.GetWaited()), LastRun: cleanDuration(t.GetLastRun()), InCalls: cleanDuration(t.GetInCalls())}
	}
	return clean
}

// cleanCalls is like Clean for the calls of a report. It keeps the last ones.
func cleanCalls(r *pb.Report) (calls []*pb.Report_Call, omitted uint32) {
	excess := max(0, len(r.GetCalls())-maxReportCalls)
	for _, call := range r.GetCalls()[excess:] {
		clean := &pb.Report_Call{Service: cleanService(call.GetService()), Status: call.GetStatus(), Duration: cleanDuration(call.GetDuration())}
		if _, known := pb.Report_Call_Receipt_name[int32(call.GetReceipt())]; known {
			clean.Receipt = call.GetReceipt()
		}
		calls = append(calls, clean)
	}
	return calls, r.GetOmittedCalls() + uint32(excess)
}

// cleanService returns the start of a service's name or host, as one word of printable ASCII.
func cleanService(name string) string {
	clean := []byte(name[:min(len(name), maxCallService)])
	for i, c := range clean {
		if c < '!' || c > '~' {
			clean[i] = '?'
		}
	}
	return string(clean)
}

// cleanDuration returns nil for a duration that is missing or implausible.
func cleanDuration(d *durationpb.Duration) *durationpb.Duration {
	if d == nil || d.AsDuration() < 0 || d.AsDuration() > maxReportDuration {
		return nil
	}
	return durationpb.New(d.AsDuration())
}

// cleanName keeps only the end of a long name, and replaces the characters that control how text is shown.
func cleanName(name string) string {
	return strings.Map(func(r rune) rune {
		if rpc.IsControl(r) {
			return unicode.ReplacementChar
		}
		return r
	}, rpc.ShortName(name))
}

// NoteRollback keeps the report of a transaction that has rolled back without a decision. If the log has the id, the
// logged outcome is authoritative, and the report is dropped.
func (s *Store) NoteRollback(caller *access.Caller, id string, report *pb.Report) {
	s.NoteCounts(caller, report)
	if s.State.RecordOrOutcome(id) != nil {
		return
	}

	r := &reported{id: id, caller: caller.String(), report: s.Clean(caller, report.GetName(), report), endedAt: time.Now()}
	released := s.released.Newest(r.caller, func(run release) bool { return run.id == id })
	r.run, r.participants = released.run, released.participants
	r.endedWait = s.endedWaitOf(r)

	s.Clients.NoteFailureAt(caller, r.report.GetParticipant())
	s.keepFailure(r)
	s.abandoned.noteCallerLives(id, r.run)
	s.count(r)
}

// keepFailure lists a transaction that has not committed.
func (s *Store) keepFailure(r *reported) {
	if r.ending().Result == ending.Fault {
		s.faults.Add(r.caller, r)
	} else {
		s.rolledBack.Add(r.caller, r)
	}
}
