package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Explanation is the output of 'tx explain'. The field comments here and below appear in docs/reference/cli.md.
type Explanation struct {
	ID       string          `json:"id"`
	State    string          `json:"state"`   // The state of the transaction, or UNKNOWN, RUNNING, ROLLED_BACK or SPLIT.
	Summary  string          `json:"summary"` // The current state in one sentence.
	Timeline []Moment        `json:"timeline"`
	Waiting  []PendingBranch `json:"waiting"` // The branches that have yet to vote or to acknowledge.
	Advice   []Advice        `json:"advice"`  // Suggested actions.

	Name   string        `json:"name,omitempty"`   // Its name in the application, if it has one.
	Caller string        `json:"caller,omitempty"` // The identity that ran it.
	Ending ending.Ending `json:"ending,omitzero"`  // Absent until it has an outcome.

	Interactive *Interactive `json:"interactive,omitempty"` // What the leader remembers of a recent transaction, including its caller's report.

	PreparedAt []string `json:"prepared_at,omitempty"` // The participants that hold a branch of a transaction that the cluster has lost, or that was not submitted yet.

	BlockedBy string    `json:"blocked_by,omitempty"` // The transaction that holds a lock which this one needs.
	Blocks    []Blocked `json:"blocks,omitempty"`     // What waits for the locks of this transaction.

	Sessions []Session `json:"sessions,omitempty"` // If it is RUNNING: its branches, and the sessions that wait for them.

	WaitedFor *OtherRun `json:"waited_for,omitempty"` // After a deadlock or a lock timeout: the run whose lock it wanted, if the leader knows it.
	HeldUp    *OtherRun `json:"held_up,omitempty"`    // After a deadlock: the run that wanted one of its locks.

	Transaction *pb.TransactionResponse `json:"-"` // nil if the state is UNKNOWN or MAY_HAVE_COMMITTED

	decisionLost bool // describeEvidence applies
}

// Unknown is the State of an id that no node and no participant knows.
const Unknown = "UNKNOWN"

// Blocked is either a transaction or a session at a participant.
type Blocked struct {
	Transaction string `json:"transaction,omitempty"`
	Participant string `json:"participant,omitempty"`
	Session     string `json:"session,omitempty"` // As the participant names it.
}

// Moment is an entry of the timeline.
type Moment struct {
	Time *time.Time `json:"time,omitempty"` // Absent if the time was not recorded.
	Step string     `json:"step"`           // begin, vote, decision, delivery or finish.
	Text string     `json:"text"`
}

// PendingBranch is a branch that has yet to vote or to acknowledge.
type PendingBranch struct {
	Participant string   `json:"participant"`
	For         string   `json:"for"`                        // vote or acknowledgement.
	Reachable   *bool    `json:"reachable,omitempty"`        // Whether the leader can reach the participant; absent if unknown.
	Tries       uint32   `json:"tries"`                      // Calls made by this leader in the current phase.
	LastError   string   `json:"last_error"`                 // The error of the latest failed call, if any.
	NextTry     *float64 `json:"next_try_seconds,omitempty"` // Time until the next retry; absent if none is scheduled.
}

// Advice is a suggested action.
type Advice struct {
	Text    string `json:"text"`
	Command string `json:"command"` // The command to run, if any.
	// What the command does to the transaction: abort, retry, give-up, acknowledge, decide-commit or decide-abort.
	Action      string `json:"action,omitempty"`
	Participant string `json:"participant,omitempty"` // The participant to give up.
	Run         string `json:"run,omitempty"`         // The run to commit.
}

// newExplanation returns an explanation whose lists are empty in JSON, not null.
func newExplanation(id, state string) *Explanation {
	return &Explanation{ID: id, State: state, Timeline: []Moment{}, Waiting: []PendingBranch{}, Advice: []Advice{}}
}

// explainUnknown explains an id that the cluster does not know. Agents may have rolled its branches back as orphans.
func explainUnknown(id string, orphans []Orphan) *Explanation {
	e := newExplanation(id, Unknown)
	var freed []string
	for _, o := range slices.Backward(orphans) {
		if o.ID == id && o.RolledBack != nil {
			freed = append(freed, o.Participant)
			e.addEvent("delivery", timestamppb.New(*o.RolledBack), "%s rolled back a branch that had been prepared for %s", o.Participant, SecondsText(o.Seconds))
		}
	}
	if len(freed) > 0 {
		slices.Sort(freed)
		e.Summary = "the caller did not request the commit in time, so the branches at " + strings.Join(slices.Compact(freed), ", ") + " were rolled back. Their locks have been released."
		e.adviseSearchOfLog()
		return e
	}
	e.Summary = "the id is unknown. Either the transaction has not begun (a delayed submit may still begin it), " +
		"the application rolled it back, or it finished so long ago that its record has expired. " +
		"The leader keeps recent rollbacks only in memory, and forgets them at a restart or an election. " +
		"If the caller allows one-phase commit, it may also have committed without a record. In that case, check your data: a successful abort proves nothing."
	e.adviseSearchOfLog()
	e.offer("abort", shell.Command("concordat tx abort", id), "To make sure that it never begins, abort it:")
	e.advise(shell.Command("concordat tx watch", id, "--timeout 1m"), "To wait until it is submitted:")
	e.advise("", "If you submitted it and know the original --since, submit it again with the same id, content and --since. It will run at most once.")
	return e
}

// adviseSearchOfLog is for a transaction whose details the leader no longer has.
func (e *Explanation) adviseSearchOfLog() {
	e.advise("grep -wFe "+shell.Quote(e.ID)+" LOGFILE",
		"If it failed, rolled back or was slow, the node that led at the time logged a line with its id, cause and calls. "+
			"Search the log of every node, such as the output of 'journalctl -u concordat-server@NODE' or 'kubectl logs'. "+
			"A missing line proves nothing: fast commits have none, and a busy leader or a --log-level above info leaves some out.")
	e.advise("", "In development, 'concordat dev' logs to its standard error, and by default omits rollbacks and slow commits. "+
		"If the line is not there, look in the application's log. To keep these lines from now on, start dev with --log-level info, and append its standard error to a file.")
}

// explainLost explains an id for which the leader returned MAY_HAVE_COMMITTED.
func explainLost(id string, err *rpc.Error) *Explanation {
	e := newExplanation(id, pb.State_STATE_MAY_HAVE_COMMITTED.String())
	e.Summary = "the outcome is unknown. The transaction may have committed in a part of the log that the cluster has lost."
	e.decisionLost = true
	e.advise("", "Check the participants' data for the transaction's effects. Until you have done so, do not resubmit the work under a new id, because it could be applied twice.")
	if silent := err.Details[rpc.DetailSilent]; silent != "" {
		e.advise("concordat participants list", "It may be prepared at %s, which did not answer. To see why:", strings.ReplaceAll(silent, ",", ", "))
	}
	holders := err.Details[rpc.DetailPreparedAt]
	if holders == "" {
		e.Summary += " None of the participants that responded holds a prepared branch for it."
		return e
	}
	e.Summary += " It is prepared at " + strings.ReplaceAll(holders, ",", ", ") + " and is waiting for an operator."
	e.PreparedAt = strings.Split(holders, ",")
	return e
}

// describeRuns adds the application branches of an id that has no record.
func (e *Explanation) describeRuns(censuses []Census) {
	var holders []string
	for _, one := range censuses {
		for _, p := range one.Found.GetPrepared() {
			if p.GetId() == e.ID && p.GetRun() != "" {
				holders = append(holders, one.Participant)
				if !p.GetNeedsOperator() { // describeEvidence lists the others
					e.addEvent("vote", nil, "run %s has prepared a branch at %s", p.GetRun(), one.Participant)
				}
				e.addSessions(one.Participant, p.GetBlocks())
			}
		}
	}
	if len(holders) > 0 && e.State == Unknown {
		e.PreparedAt = slices.Compact(holders)
		e.Summary = "the transaction has not been submitted. Its application has prepared branches at " + strings.Join(e.PreparedAt, ", ") + ", which keep their locks."
		e.Advice = nil
		e.advise("", "No action is needed. Unless the application commits, the agents roll the branches back when the run times out, at most 60 s after they were prepared.")
		e.advise(shell.Command("concordat participants prepared", e.PreparedAt[0]), "If the branches remain after that, check that the agent is running and can reach the nodes. To see whether they need an operator:")
	}
}

// explain builds the explanation of t.
func explain(t *pb.TransactionResponse, f facts, now time.Time) *Explanation {
	e := newExplanation(t.GetId(), t.GetState().String())
	e.Transaction = t
	e.Name, e.Caller = f.details.GetName(), f.details.GetCaller()
	e.Ending = ending.Of(t.GetOutcome(), t.GetReason(), nil)
	switch {
	case t.GetOutcomeOnly():
		e.Summary = StateName(t.GetState()) + IfSet(", but %s", Caveat(t)) + ". It finished so long ago that only its outcome is retained: " + OutcomeName(t.GetOutcome()) + "."
		e.adviseSearchOfLog()
	case t.GetState() == pb.State_STATE_COMMITTED && t.GetAttempt() == nil:
		e.Summary = "COMMITTED by an operator, after the cluster lost its record of the transaction."
		e.addEvent("decision", t.GetDecidedAt(), "an operator decided: COMMIT")
		e.advise("concordat participants prepared --needs-operator", "To check that none of its branches is still waiting:")
	case t.GetState() == pb.State_STATE_ABORTED && t.GetAttempt() == nil:
		e.Summary = "ABORTED: the id was aborted before the log contained a transaction for it, and can no longer be used."
		e.addEvent("decision", t.GetDecidedAt(), "aborted: %s", ReasonText(t.GetReason()))
		e.adviseFinished(t)
	case t.GetState() == pb.State_STATE_PREPARING && f.mayLackDecision(t):
		e.describePast(t, f.details)
		e.Summary = "PREPARING in a restored log. The transaction may have committed in the lost part of the log, so an operator must decide it."
		e.decisionLost = true
	case Finished(t):
		e.describePast(t, f.details)
		e.Summary = finishedSummary(t)
		e.adviseFinished(t)
	default:
		e.describePast(t, f.details)
		e.describeWaiting(t, f.registry)
		e.describeLocks(f)
		e.Summary = e.unfinishedSummary(t, now)
		e.adviseUnfinished(t, f.registry)
	}
	e.describeLosses(t)
	return e
}

func (e *Explanation) addEvent(step string, at *timestamppb.Timestamp, format string, args ...any) {
	m := Moment{Step: step, Text: fmt.Sprintf(format, args...)}
	if at != nil {
		m.Time = new(at.AsTime())
	}
	e.Timeline = append(e.Timeline, m)
}

func (e *Explanation) advise(command, text string, args ...any) {
	e.Advice = append(e.Advice, Advice{Text: fmt.Sprintf(text, args...), Command: command})
}

// offer adds advice whose command the console can run as the given action.
func (e *Explanation) offer(action, command, text string) {
	e.Advice = append(e.Advice, Advice{Text: text, Command: command, Action: action})
}

// settledTexts holds the timeline text for each way in which a branch can be settled.
var settledTexts = map[pb.Settled]string{
	pb.Settled_SETTLED_DONE:       "%s has applied the decision",
	pb.Settled_HEURISTIC_COMMIT:   "%s was COMMITTED by hand, either before the decision or contrary to it",
	pb.Settled_HEURISTIC_ROLLBACK: "%s was ROLLED BACK by hand or by its database, either before the decision or contrary to it",
	pb.Settled_HEURISTIC_HAZARD:   "%s has no trace of the branch that it should have committed",
	pb.Settled_LOST:               "%s has LOST its branch in a failover or restore of its database",
	pb.Settled_GIVEN_UP:           "%s was given up by an operator, and may not have applied the decision",
}

// describePast fills the timeline.
func (e *Explanation) describePast(t *pb.TransactionResponse, details *pb.DetailsResponse) {
	var names []string
	for _, b := range t.GetBranches() {
		names = append(names, b.GetParticipant())
	}
	retried := ""
	if t.GetPriority() != nil && rpc.AttemptFrom(t.GetPriority()) != rpc.AttemptFrom(t.GetAttempt()) {
		retried = "; a retry that keeps the priority of the first attempt"
	}
	began := cmp.Or(IfSet("the caller asked to commit run %s,", t.GetRun()), "began")
	e.addEvent("begin", t.GetBegunAt(), "%s with branches at %s%s", began, strings.Join(names, ", "), retried)
	for _, b := range t.GetBranches() {
		switch name := b.GetParticipant(); {
		case b.GetApplication():
			e.addEvent("vote", nil, "the application had prepared a branch at %s", name)
		case b.GetVote() == pb.Vote_VOTE_PREPARED:
			e.addEvent("vote", nil, "%s voted PREPARED", name)
		case b.GetVote() == pb.Vote_VOTE_READ_ONLY:
			e.addEvent("vote", nil, "%s voted READ_ONLY: it has nothing to commit", name)
		case b.GetVote() == pb.Vote_VOTE_ABORTED:
			e.addEvent("vote", nil, "%s voted ABORTED: %s", name, dash(ReasonText(b.GetReason())))
		case t.GetOutcome() != pb.Outcome_OUTCOME_UNSPECIFIED:
			e.addEvent("vote", nil, "%s had not voted when the decision was made", name)
		case notAsked(t, b):
			e.addEvent("vote", nil, "%s will be asked to prepare after another participant has voted", name)
		}
	}
	position := IfSet(" at log index %d", details.GetDecisionIndex())
	if position != "" {
		position = IfSet(" in term %d", details.GetDecisionTerm()) + position
	}
	switch t.GetOutcome() {
	case pb.Outcome_COMMIT:
		e.addEvent("decision", t.GetDecidedAt(), "decided: COMMIT%s", position)
	case pb.Outcome_ABORT:
		e.addEvent("decision", t.GetDecidedAt(), "decided: ABORT%s, because of %s", position, dash(ReasonText(t.GetReason())))
	}
	for _, b := range t.GetBranches() {
		if text, ok := settledTexts[b.GetSettled()]; ok {
			e.addEvent("delivery", nil, text, b.GetParticipant())
		}
	}
	if Finished(t) {
		e.addEvent("finish", t.GetFinishedAt(), "finished: %s", StateName(t.GetState()))
	}
}

// describeLocks adds the lock conflicts that the leader and the databases report.
func (e *Explanation) describeLocks(f facts) {
	e.BlockedBy = f.details.GetBlockedBy()
	for _, id := range f.details.GetBlocks() {
		e.Blocks = append(e.Blocks, Blocked{Transaction: id})
	}
	for _, one := range f.censuses {
		for _, p := range one.Found.GetPrepared() {
			if p.GetId() == e.ID {
				e.addSessions(one.Participant, p.GetBlocks())
			}
		}
	}
}

func (e *Explanation) addSessions(participant string, sessions []string) {
	for _, session := range sessions {
		e.Blocks = append(e.Blocks, Blocked{Participant: participant, Session: session})
	}
}

// WaitsFor names the participants of a listed transaction that have yet to vote or to acknowledge. It names no voter
// unless the leader has reported its calls, because only the leader knows the votes.
func WaitsFor(t *pb.TransactionResponse) (names []string) {
	called := func(b *pb.BranchStatus) bool { return b.GetTries() > 0 }
	if t.GetState() == pb.State_STATE_PREPARING && !slices.ContainsFunc(t.GetBranches(), called) {
		return nil
	}
	for _, b := range t.GetBranches() {
		if waitsFor(t, b) && !slices.Contains(names, b.GetParticipant()) {
			names = append(names, b.GetParticipant())
		}
	}
	return names
}

// notAsked reports whether the leader holds the Prepare of branch b back until another branch of t has voted.
func notAsked(t *pb.TransactionResponse, b *pb.BranchStatus) bool {
	awaited := func(b *pb.BranchStatus) bool { return b.GetVote() == pb.Vote_VOTE_UNSPECIFIED && b.GetTries() > 0 }
	return b.GetTries() == 0 && slices.ContainsFunc(t.GetBranches(), awaited)
}

// waitsFor reports whether t waits for the vote or the acknowledgement of its branch b.
func waitsFor(t *pb.TransactionResponse, b *pb.BranchStatus) bool {
	if t.GetState() == pb.State_STATE_PREPARING {
		return b.GetVote() == pb.Vote_VOTE_UNSPECIFIED && !notAsked(t, b)
	}
	return b.GetSettled() == pb.Settled_SETTLED_UNSPECIFIED && slices.Contains(t.GetPending(), b.GetParticipant())
}

// describeWaiting lists the branches that have yet to vote or to acknowledge, at most one for each participant.
func (e *Explanation) describeWaiting(t *pb.TransactionResponse, registry map[string]*pb.ParticipantInfo) {
	for _, b := range t.GetBranches() {
		if !waitsFor(t, b) || slices.ContainsFunc(e.Waiting, func(m PendingBranch) bool { return m.Participant == b.GetParticipant() }) {
			continue
		}
		m := PendingBranch{Participant: b.GetParticipant(), For: "acknowledgement", Tries: b.GetTries(), LastError: b.GetLastError()}
		if t.GetState() == pb.State_STATE_PREPARING {
			m.For = "vote"
		}
		if p := registry[m.Participant]; p != nil {
			m.Reachable = new(p.GetReachable())
		}
		if b.GetNextTry() != nil {
			m.NextTry = new(b.GetNextTry().AsDuration().Seconds())
		}
		e.Waiting = append(e.Waiting, m)
	}
}

func (e *Explanation) unfinishedSummary(t *pb.TransactionResponse, now time.Time) string {
	var names []string
	for _, m := range e.Waiting {
		names = append(names, m.Participant)
	}
	who := dash(strings.Join(names, ", ")) + " has"
	if len(names) > 1 {
		who = strings.Join(names, ", ") + " have"
	}
	state := StateName(t.GetState())
	if t.GetBegunAt() != nil {
		state += " for " + DurationText(now.Sub(StateSince(t)))
	}
	switch {
	case t.GetState() == pb.State_STATE_COMMITTING:
		return state + ". The decision to COMMIT is final; " + who + " yet to apply it."
	case t.GetState() == pb.State_STATE_ABORTING:
		return state + ". The decision to ABORT is final; " + who + " yet to roll back."
	case len(names) == 0:
		return state + ". Every vote is in; the decision is being logged."
	}
	return state + ". There is no decision yet: " + who + " yet to vote. The transaction will abort if a vote is still missing when it times out."
}

// doubtful returns the participants with a branch that was given up, lost or settled by hand.
func doubtful(t *pb.TransactionResponse) (names []string) {
	for _, b := range t.GetBranches() {
		if s := b.GetSettled(); s != pb.Settled_SETTLED_DONE && s != pb.Settled_SETTLED_UNSPECIFIED && !slices.Contains(names, b.GetParticipant()) {
			names = append(names, b.GetParticipant())
		}
	}
	return names
}

// Caveat says who may not have applied the decision of t, or returns "". An operator's acknowledgement changes no data,
// so the caveat outlasts it.
func Caveat(t *pb.TransactionResponse) string {
	who, heuristic := strings.Join(doubtful(t), ", "), ""
	if t.GetHeuristic() != pb.Heuristic_HEURISTIC_NONE {
		who, heuristic = cmp.Or(who, "some participants"), " ("+t.GetHeuristic().String()+")"
	}
	return IfSet("%s may not have applied the decision", who) + heuristic
}

// ProblemText is what a list says about t: why it was aborted, and its Caveat.
func ProblemText(t *pb.TransactionResponse) string {
	if t.GetReason() == nil {
		return Caveat(t)
	}
	return IfSet("%s; ", Caveat(t)) + ReasonText(t.GetReason())
}

func finishedSummary(t *pb.TransactionResponse) string {
	state := StateName(t.GetState())
	switch {
	case t.GetNeedsOperator():
		return state + ", but " + Caveat(t) + ". The transaction is retained until an operator has checked the data."
	case Caveat(t) != "":
		return state + ", but " + Caveat(t) + "; an operator has acknowledged this."
	case t.GetState() == pb.State_STATE_COMMITTED:
		return "COMMITTED everywhere."
	}
	return "ABORTED everywhere: " + dash(ReasonText(t.GetReason())) + "."
}

func (e *Explanation) adviseUnfinished(t *pb.TransactionResponse, registry map[string]*pb.ParticipantInfo) {
	for _, m := range e.Waiting {
		switch p := registry[m.Participant]; {
		case p == nil:
		case p.GetPendingIncarnation() != "":
			e.advise(shell.Command("concordat participants accept", m.Participant, "--accept-loss"),
				"%s restarted with different data (%s) and is excluded from transactions. Check that its data is complete, then run:", m.Participant, p.GetPendingIncarnation())
		case len(p.GetEndpoints()) == 0:
			e.advise(shell.Command("concordat participants add", m.Participant, "--endpoint HOST:PORT"),
				"%s has not registered since the restore. Restart it with this cluster in --nodes. If it does not register itself:", m.Participant)
		case noAgentReachesDatabase(p):
			e.advise("concordat doctor", "No agent of %s can use its database. To see why:", m.Participant)
		case p.GetDatabase() != nil && !p.GetDatabase().GetAdmitted():
			e.advise("concordat alerts list", "The database of %s has restarted or failed over, and the cluster has not admitted it yet. If this persists:", m.Participant)
		case !p.GetReachable():
			e.advise(shell.Command("concordat participants add", m.Participant, "--endpoint HOST:PORT"),
				"%s does not respond at %s. Check that it is running and that the nodes can reach it. If it has moved:", m.Participant, strings.Join(p.GetEndpoints(), ", "))
		}
	}
	switch {
	case t.GetState() == pb.State_STATE_PREPARING:
		e.advise(shell.Command("concordat tx watch", e.ID), "No action is needed. The transaction will be decided when it times out, if not sooner. To watch it:")
		e.offer("abort", shell.Command("concordat tx abort", e.ID), "To abort it now:")
	case len(e.Waiting) == 0:
		e.advise("", "No action is needed. Every branch has responded.")
	default:
		e.offer("retry", shell.Command("concordat tx retry", e.ID), "The leader retries within 2 s after a participant recovers. To retry now:")
		for _, m := range e.Waiting {
			e.Advice = append(e.Advice, Advice{
				Action: "give-up", Participant: m.Participant, Command: shell.Command("concordat tx resolve", e.ID, "--give-up", m.Participant, "--reason TEXT"),
				Text: fmt.Sprintf("Stop waiting for %s only if it is permanently lost. Its data may then be inconsistent with the decision.", m.Participant),
			})
		}
	}
}

// noAgentReachesDatabase reports whether no endpoint works, and at least one blames the database.
func noAgentReachesDatabase(p *pb.ParticipantInfo) bool {
	var problems []string
	for _, e := range p.GetEndpointStates() {
		problems = append(problems, e.GetProblem())
	}
	return slices.Contains(problems, rpc.ProblemNoDatabase) && !slices.Contains(problems, "")
}

// abortAdvice holds the advice for each abort reason.
var abortAdvice = map[pb.Reason_Code]string{
	pb.Reason_CONDITION:   "A condition in the payload was not met. Nothing was changed, and you can submit another transaction.",
	pb.Reason_CONFLICT:    "The transaction could not acquire a lock before its deadline, or a database failed over. Submit it again under a new id.",
	pb.Reason_TIMEOUT:     "A participant did not vote in time. Check whether it is down or slow, then submit again under a new id, possibly with a longer --timeout.",
	pb.Reason_FAILED:      "The participant failed; see its log. Fix the cause, then submit again under a new id.",
	pb.Reason_INVALID:     "The participant does not understand the payload. Correct it, then submit it under a new id.",
	pb.Reason_REQUESTED:   "A client or operator requested the abort. The same work may be submitted under a new id. If the abort replaced a lost decision, first check that no participant has its effects.",
	pb.Reason_MISMATCH:    "The participant has a different payload for this id. Submit under a new id.",
	pb.Reason_SUPERSEDED:  "The participant had already rolled back this attempt. Submit again under a new id.",
	pb.Reason_INCARNATION: "The participant's data is not the registered incarnation. Check that the data is complete, accept it, then submit again under a new id.",
	pb.Reason_EXHAUSTED:   "The participant was at capacity. Submit again later under a new id.",
	pb.Reason_CONSTRAINT:  "The payload violates a constraint of the participant's data. Nothing was changed; correct it, then submit it under a new id.",
	pb.Reason_UNSUPPORTED: "The payload uses an operation that is not allowed in a branch. Correct it, then submit it under a new id.",
	pb.Reason_APPLICATION: "The participant's application rejected the request. Nothing was changed; see the message for the reason.",
}

const nothingToDo = "No action is needed. During the retention period, submitting the same id returns the same outcome."

func (e *Explanation) adviseFinished(t *pb.TransactionResponse) {
	switch {
	case t.GetNeedsOperator():
		for _, name := range doubtful(t) {
			e.advise("", "Check the data of %s, and repair it manually so that it matches the decision %s.", name, OutcomeName(t.GetOutcome()))
		}
		e.offer("acknowledge", shell.Command("concordat tx resolve", e.ID, "--acknowledge --reason TEXT"), "Once the data is correct, acknowledge the transaction so that its record can expire:")
	case Caveat(t) != "":
		for _, name := range doubtful(t) {
			e.advise(shell.Command("concordat participants prepared", name),
				"The acknowledgement changed no data. Check that the data of %s matches the decision %s, and repair it if not. To see whether its branch is still prepared:",
				name, OutcomeName(t.GetOutcome()))
		}
	case t.GetState() == pb.State_STATE_COMMITTED:
		e.advise("", nothingToDo)
	default:
		command := ""
		if t.GetReason().GetCode() == pb.Reason_INCARNATION {
			command = shell.Command("concordat participants accept", t.GetReason().GetParticipant()) // no --accept-loss: by now it may have another loss
		}
		if text, ok := abortAdvice[t.GetReason().GetCode()]; ok {
			e.advise(command, "%s", text)
		}
	}
}
