package reports

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/byname"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/recent"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// An interactive transaction that rolls back before its Submit leaves no record in the log. So that developers can
// find it, callers send reports, and the leader keeps the latest ones in memory. No decision depends on them.
// A caller that dies sends none, so the leader adds one when an agent finds the branches of such a run.

const (
	// The leader keeps this many reports of each caller. Transactions that rolled back, that committed after a retry and
	// that committed at once have separate lists, so that the frequent kinds do not displace the rare ones.
	keptRollbacks, keptRetries, keptCommits = 250, 250, 100
	// A sample of each name's commits has a list too, for the same reason.
	keptSamples = 250

	maxReportName     = 100 // characters
	maxReportDuration = 24 * time.Hour
	maxReportCalls    = 16
	maxCallService    = 64 // bytes
)

// Deps is what a Store needs.
type Deps struct {
	State   *replicated.State
	Clients *participants.Clients
	Counts  *Counts
	ByName  *byname.Table
	Metrics *metrics.Leader
	// AlertAfter is how long an outage may last before its alert fires.
	AlertAfter time.Duration
}

// Store holds the latest reports of one leadership. It is safe for concurrent use.
type Store struct {
	Deps
	unlisted unlistedBranches

	rolledBack, retried, committed, sampled recent.List[*reported] // by caller
	released                                recent.List[release]   // by caller

	abandoned  recent.List[*reported] // by the participant whose agent has found the run
	abandoning sync.Mutex             // makes the lookup and insertion of a run in abandoned atomic
}

// New returns an empty Store.
func New(d Deps) *Store {
	s := &Store{Deps: d}
	s.rolledBack.PerCaller = keptRollbacks
	s.retried.PerCaller = keptRetries
	s.committed.PerCaller = keptCommits
	s.sampled.PerCaller = keptSamples
	s.abandoned.PerCaller = keptRollbacks
	s.released.PerCaller = keptRollbacks
	s.unlisted.latest.PerCaller = keptUnlisted
	return s
}

// reported is a report with what the leader knew when it arrived. It is immutable.
type reported struct {
	id, caller string
	report     *pb.Report
	endedAt    time.Time
	run        string // set only if the run was abandoned; its caller is unknown then

	participants []string // unsorted, and with repetitions

	// The remaining fields are set only if the transaction was submitted.
	outcome pb.Outcome
	reason  *pb.Reason
}

// release says where a run had prepared work when its caller gave it up. A report does not name these databases, but
// the Release that comes just before it has their receipts.
type release struct {
	id           string
	participants []string
}

// NoteRelease remembers the participants of a released run for its report. It ignores names that are not registered.
func (s *Store) NoteRelease(caller *access.Caller, id string, participants []string) {
	r := release{id: id}
	for _, name := range participants {
		if p := s.State.Participant(name); p != nil {
			r.participants = append(r.participants, p.Name)
		}
	}
	s.released.Add(caller.String(), r)
}

// Clean returns the valid parts of a report, without its calls. The result has a bounded size, and is safe to print on a terminal.
func (s *Store) Clean(caller *access.Caller, r *pb.Report) *pb.Report {
	clean := &pb.Report{Name: cleanName(r.GetName()), Duration: cleanDuration(r.GetDuration()), Retries: r.GetRetries()}
	if _, known := pb.Report_Failure_name[int32(r.GetFailure())]; known && r.GetFailure() != pb.Report_ABANDONED {
		clean.Failure = r.GetFailure()
	}
	// A caller must not blame a database that it may not use, nor learn from the list whether the database exists.
	if name := r.GetParticipant(); name != "" && caller.SeesParticipant(name) && s.State.Participant(name) != nil {
		clean.Participant = name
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

// cleanName keeps only the end of a long name, and replaces unprintable characters.
func cleanName(name string) string {
	tail := []rune(name[max(0, len(name)-maxReportName*utf8.UTFMax):])
	return strings.Map(func(r rune) rune {
		if !unicode.IsPrint(r) {
			return unicode.ReplacementChar
		}
		return r
	}, string(tail[max(0, len(tail)-maxReportName):]))
}

// NoteRollback keeps the report of a transaction that has rolled back without a decision. If the log has the id, the
// logged outcome is authoritative, and the report is dropped.
func (s *Store) NoteRollback(caller *access.Caller, id string, report *pb.Report) {
	s.NoteCounts(caller, report)
	if s.State.RecordOrOutcome(id) != nil {
		return
	}

	r := &reported{id: id, caller: caller.String(), report: s.Clean(caller, report), endedAt: time.Now()}
	r.report.Calls, r.report.OmittedCalls = cleanCalls(report)
	r.participants = s.released.Newest(r.caller, func(run release) bool { return run.id == id }).participants

	s.Clients.NoteFailureAt(caller, r.report.GetParticipant())
	s.rolledBack.Add(r.caller, r)
	s.Counts.addRollback(r.report.GetFailure())

	// A caller that was only slow reports a transaction that has been counted already.
	wasAbandoned := len(s.abandoned.Find(1, func(a *reported) bool { return a.id == id })) > 0
	s.countRollback(r, wasAbandoned)
}

// NoteAbandoned records a run that the leader has refused because a branch at participant outlived its timeout.
// Several agents may find the same run, and it is recorded once.
func (s *Store) NoteAbandoned(participant, id, run string) {
	if rec, _ := s.State.Run(id, run); rec != nil { // its Submit came just before the refusal
		return
	}

	s.abandoning.Lock()
	defer s.abandoning.Unlock()
	if known := s.abandoned.Find(1, func(r *reported) bool { return r.id == id && r.run == run }); len(known) > 0 {
		return
	}

	r := &reported{id: id, run: run, report: &pb.Report{Failure: pb.Report_ABANDONED, Participant: participant}, endedAt: time.Now()}
	s.abandoned.Add(participant, r)
	s.Counts.addRollback(pb.Report_ABANDONED)

	// The caller's report can arrive although its Release was lost.
	wasReported := len(s.rolledBack.Find(1, func(a *reported) bool { return a.id == id })) > 0
	s.countRollback(r, wasReported)
}

// NoteDecision keeps the report of the Submit that began a transaction, now that rec has its decision. Repeated Submits
// therefore add no entry. report is a result of Clean, or nil; clients has the participant of each branch; age is
// the time since the Submit.
func (s *Store) NoteDecision(rec *fsm.Txn, submitter string, report *pb.Report, clients []*participants.Client, age time.Duration) {
	if rec.MayHaveCommitted() {
		return
	}

	names := make([]string, len(clients))
	for i, p := range clients {
		names[i] = p.Name
	}
	slices.Sort(names)
	names = slices.Compact(names)

	isSample := s.countDecision(rec, submitter, report, names, age)
	if report == nil {
		return
	}

	r := &reported{id: rec.ID, caller: submitter, report: report, endedAt: time.Now(), participants: names, outcome: replicated.OutcomeOf(rec.State)}
	if rec.Reason != nil {
		r.reason = &pb.Reason{Code: pb.Reason_Code(rec.Reason.Code), Participant: rec.Reason.Participant}
	}

	switch {
	case r.outcome == pb.Outcome_ABORT:
		s.rolledBack.Add(r.caller, r)
	case r.report.GetRetries() > 0:
		s.retried.Add(r.caller, r)
		s.Counts.addRetried()
	case isSample:
		s.sampled.Add(r.caller, r)
	default:
		s.committed.Add(r.caller, r)
	}
}

// List returns the newest reports that match req, and whose ids the caller may see.
func (s *Store) List(caller *access.Caller, req *pb.ListReportsRequest) *pb.ListReportsResponse {
	limit := int(req.GetLimit())
	wanted := func(r *reported) bool { return caller.SeesID(r.id) && r.matches(req) }
	list := append(s.rolledBack.Find(limit+1, wanted), s.retried.Find(limit+1, wanted)...)
	list = append(list, withoutReported(s.abandoned.Find(limit+1, wanted), list)...)
	if !req.GetFailed() {
		list = slices.Concat(list, s.committed.Find(limit+1, wanted), s.sampled.Find(limit+1, wanted))
	}
	slices.SortFunc(list, func(a, b *reported) int { return cmp.Or(b.endedAt.Compare(a.endedAt), cmp.Compare(a.id, b.id)) })

	out := &pb.ListReportsResponse{More: len(list) > limit}
	for _, r := range list[:min(len(list), limit)] {
		outcome, logged := s.outcomeOfReport(r)
		out.Transactions = append(out.Transactions, &pb.ReportedTransaction{
			Id: r.id, Caller: r.caller, EndedAt: timestamppb.New(r.endedAt), Outcome: outcome, Logged: logged, Report: r.report, Reason: r.reason,
			Participants: r.participantsFor(caller),
		})
	}
	return out
}

// withoutReported leaves out the abandoned runs whose callers were only slow, and have reported them since.
func withoutReported(abandoned, reports []*reported) []*reported {
	latest := map[string]time.Time{}
	for _, r := range reports {
		if r.endedAt.After(latest[r.id]) {
			latest[r.id] = r.endedAt
		}
	}
	return slices.DeleteFunc(abandoned, func(r *reported) bool { return latest[r.id].After(r.endedAt) })
}

func (r *reported) matches(req *pb.ListReportsRequest) bool {
	if id := req.GetId(); id != "" && id != r.id {
		return false
	}
	if key := r.key(); key.Name != cmp.Or(req.GetName(), key.Name) || key.Caller != cmp.Or(req.GetCaller(), key.Caller) {
		return false
	}
	name := req.GetParticipant()
	return name == "" || name == r.report.GetParticipant() || slices.Contains(r.participants, name)
}

// participantsFor returns the participants that the caller may see, sorted, and each once.
func (r *reported) participantsFor(caller *access.Caller) []string {
	return slices.DeleteFunc(distinct(r.participants), func(name string) bool { return !caller.SeesParticipant(name) })
}

// outcomeOfReport returns the outcome to show with r. A rollback leaves its id free, so the log may have the id by now.
// In that case, the logged outcome takes precedence.
func (s *Store) outcomeOfReport(r *reported) (_ pb.Outcome, logged bool) {
	if r.outcome != pb.Outcome_OUTCOME_UNSPECIFIED {
		return r.outcome, true
	}

	switch rec := s.State.RecordOrOutcome(r.id); {
	case rec == nil:
		return pb.Outcome_ABORT, false
	case rec.MayHaveCommitted():
		return pb.Outcome_OUTCOME_UNSPECIFIED, true
	default:
		return replicated.OutcomeOf(rec.State), true
	}
}
