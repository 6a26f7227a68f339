package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newTxExplainCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "explain ID",
		Short: "Explain a transaction's history, what it is waiting for and what to do",
		Long: `Explain a transaction in plain words: when it began, how each participant voted, which
participants it is waiting for, and why calls to them failed. The output ends with
commands that an operator can run. For an id that no node knows, it asks the participants
for open branches.

Exit status: 1 if the id is unknown; the output then lists the possible causes.`,
		Example: `  concordat tx explain booking-42
  concordat tx explain booking-42 -o json`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		t, err := c.Get(ctx, &pb.GetRequest{Id: args[0]})
		if rpc.ReasonOf(err) == rpc.ReasonNotFound {
			list, _ := collectCensus(ctx, c, nil) // without it, the id is explained as unknown
			if e := explainOpen(args[0], list, time.Now()); len(e.Timeline) > 0 {
				return out.explanation(e)
			}
			if err := out.explanation(explainUnknown(args[0])); err != nil {
				return err
			}
			return &statusError{exitError}
		}
		if err != nil {
			return err
		}
		registry := map[string]*pb.ParticipantInfo{}
		if !finished(t) {
			// Ignore errors: the registry only adds details about the participants.
			all, _ := c.ListParticipants(ctx)
			for _, p := range all {
				registry[p.GetName()] = p
			}
		}
		var generation uint32
		if t.GetState() == pb.State_STATE_PREPARING {
			for _, n := range c.StatusAll(ctx) {
				generation = max(generation, n.Status.GetGeneration())
			}
		}
		return out.explanation(explain(t, registry, generation, time.Now()))
	})
}

// explanation is the output of 'tx explain'. The field comments here and below appear in docs/cli.md.
type explanation struct {
	ID       string          `json:"id"`
	State    string          `json:"state"`   // The state of the transaction, OPEN before an interactive one is submitted, or UNKNOWN.
	Summary  string          `json:"summary"` // The current state in one sentence.
	Timeline []moment        `json:"timeline"`
	Waiting  []pendingBranch `json:"waiting"` // The branches that have yet to vote or to acknowledge.
	Advice   []advice        `json:"advice"`  // Suggested actions.
}

type moment struct {
	Time *time.Time `json:"time,omitempty"` // Absent if the time was not recorded.
	Text string     `json:"text"`
}

// pendingBranch is a branch that has yet to vote or to acknowledge.
type pendingBranch struct {
	Participant string   `json:"participant"`
	For         string   `json:"for"`                        // vote or acknowledgement.
	Reachable   *bool    `json:"reachable,omitempty"`        // Whether the leader can reach the participant; absent if unknown.
	Tries       uint32   `json:"tries"`                      // Calls made by this leader in the current phase.
	LastError   string   `json:"last_error"`                 // The error of the latest failed call, if any.
	NextTry     *float64 `json:"next_try_seconds,omitempty"` // Time until the next retry; absent if none is scheduled.
}

type advice struct {
	Text    string `json:"text"`
	Command string `json:"command"` // The command to run, if any.
}

func (o *output) explanation(e *explanation) error { return o.print(e, e.write) }

func (e *explanation) write(w io.Writer) {
	p := func(format string, args ...any) {
		for i, a := range args {
			if s, ok := a.(string); ok {
				args[i] = printable(s)
			}
		}
		fmt.Fprintf(w, format+"\n", args...)
	}
	p("%s: %s", e.ID, e.Summary)
	if len(e.Timeline) > 0 {
		p("\nWhat happened")
		g := newGrid(w)
		for _, m := range e.Timeline {
			at := ""
			if m.Time != nil {
				at = m.Time.Local().Format("2006-01-02 15:04:05.000")
			}
			g.row("  "+at, m.Text)
		}
		g.flush()
	}
	if len(e.Waiting) > 0 {
		p("\nWhat it waits for")
		for _, m := range e.Waiting {
			p("  %s", m.text())
		}
	}
	if len(e.Advice) > 0 {
		p("\nWhat can be done")
		for _, a := range e.Advice {
			p("  %s", a.Text)
			if a.Command != "" {
				p("    %s", a.Command)
			}
		}
	}
}

func (m pendingBranch) text() string {
	text := fmt.Sprintf("the %s of %s", m.For, m.Participant)
	switch {
	case m.Tries == 1:
		text += ", called once"
	case m.Tries > 1:
		text += fmt.Sprintf(", called %d times", m.Tries)
	}
	if m.LastError != "" {
		text += "; the last call failed: " + m.LastError
	}
	switch {
	case m.NextTry != nil && *m.NextTry > 0:
		text += fmt.Sprintf("; next retry in %s", secondsText(*m.NextTry))
	case m.NextTry != nil:
		text += "; retrying now"
	}
	if m.Reachable != nil && !*m.Reachable {
		text += "; the leader cannot reach it"
	}
	return text
}

// explainOpen explains an interactive transaction that is not submitted yet. Its timeline has the open branches.
func explainOpen(id string, list []census, now time.Time) *explanation {
	e := &explanation{ID: id, State: "OPEN", Summary: "OPEN. Its caller has neither committed nor rolled back.", Waiting: []pendingBranch{}}
	for _, one := range list {
		for _, b := range one.Open {
			if b.GetId() == id {
				e.addEvent(timestamppb.New(now.Add(-time.Duration(b.GetAgeSeconds()*float64(time.Second)))),
					"%s opened a branch at %s, %s ago; operations: %d; idle for %s; blocks: %s", one.Participant, b.GetOwner(),
					secondsText(b.GetAgeSeconds()), b.GetOperations(), secondsText(b.GetIdleSeconds()), dash(strings.Join(b.GetBlocks(), ", ")))
			}
		}
	}
	slices.SortFunc(e.Timeline, func(a, b moment) int { return a.Time.Compare(*b.Time) })
	e.advise("", "Nothing needs to be done: an open branch is rolled back at its idle timeout (by default 10 s), and after 5 minutes at the latest.")
	e.advise("concordat tx abort "+id, "To make sure that it never commits (this does not free its locks sooner):")
	return e
}

// explainUnknown explains an id that the cluster does not know.
func explainUnknown(id string) *explanation {
	return &explanation{
		ID: id, State: "UNKNOWN",
		Summary: "the id is unknown. Either the transaction has not begun (a delayed submit may still begin it), " +
			"or it finished so long ago that it was forgotten.",
		Timeline: []moment{}, Waiting: []pendingBranch{},
		Advice: []advice{
			{"To make sure that it never begins, abort it:", "concordat tx abort " + id},
			{"To wait until it is submitted:", "concordat tx watch " + id + " --timeout 1m"},
			{"If you submitted it and kept its --since: submit it again with the same id, content and --since; it runs at most once.", ""},
		},
	}
}

// explain builds the explanation of t. registry may be incomplete. generation is the cluster's, or 0 if unknown.
func explain(t *pb.TransactionResponse, registry map[string]*pb.ParticipantInfo, generation uint32, now time.Time) *explanation {
	e := &explanation{ID: t.GetId(), State: t.GetState().String(), Timeline: []moment{}, Waiting: []pendingBranch{}, Advice: []advice{}}
	switch {
	case t.GetOutcomeOnly():
		e.Summary = stateName(t.GetState()) + ". It finished so long ago that only its outcome is retained: " + outcomeName(t.GetOutcome()) + "."
	case t.GetState() == pb.State_STATE_ABORTED && t.GetAttempt() == nil:
		e.Summary = "ABORTED: the id was aborted before a transaction began, and cannot be used."
		e.addEvent(t.GetDecidedAt(), "aborted before it began: %s", reasonText(t.GetReason()))
		e.adviseFinished(t)
	case t.GetState() == pb.State_STATE_PREPARING && t.GetAttempt().GetGeneration() < generation:
		e.describePast(t)
		e.Summary = "PREPARING in a restored log. Its decision may have been lost, so it waits for an operator."
		e.advise("concordat tx resolve "+e.ID+" --commit", "If its client was told COMMIT, or the data of any participant show its effects:")
		e.advise("concordat tx resolve "+e.ID+" --abort", "Otherwise, after checking all participants:")
	default:
		e.describePast(t)
		if finished(t) {
			e.Summary = finishedSummary(t)
			e.adviseFinished(t)
		} else {
			e.describeWaiting(t, registry)
			e.Summary = e.unfinishedSummary(t, now)
			e.adviseUnfinished(t, registry)
		}
	}
	return e
}

func (e *explanation) addEvent(at *timestamppb.Timestamp, format string, args ...any) {
	m := moment{Text: fmt.Sprintf(format, args...)}
	if at != nil {
		m.Time = new(at.AsTime())
	}
	e.Timeline = append(e.Timeline, m)
}

func (e *explanation) advise(command, text string, args ...any) {
	e.Advice = append(e.Advice, advice{fmt.Sprintf(text, args...), command})
}

// settledTexts holds the timeline text for each way in which a branch can be settled.
var settledTexts = map[pb.Settled]string{
	pb.Settled_SETTLED_DONE:       "%s has applied the decision",
	pb.Settled_HEURISTIC_COMMIT:   "%s was COMMITTED by hand, against or before the decision",
	pb.Settled_HEURISTIC_ROLLBACK: "%s was ROLLED BACK by hand, against or before the decision",
	pb.Settled_HEURISTIC_HAZARD:   "%s has no trace of the branch that it should have committed",
	pb.Settled_GIVEN_UP:           "%s was given up by an operator: whether it applied the decision is not known",
}

// describePast fills the timeline.
func (e *explanation) describePast(t *pb.TransactionResponse) {
	var names []string
	for _, b := range t.GetBranches() {
		names = append(names, b.GetParticipant())
	}
	attempt, retried := rpc.AttemptFrom(t.GetAttempt()), ""
	if priority := rpc.AttemptFrom(t.GetPriority()); t.GetPriority() != nil && priority != attempt {
		retried = fmt.Sprintf("; a retry that keeps the priority of %s", priority)
	}
	e.addEvent(t.GetBegunAt(), "began as attempt %s, with branches at %s%s", attempt, strings.Join(names, ", "), retried)
	for _, b := range t.GetBranches() {
		switch name := b.GetParticipant(); {
		case b.GetVote() == pb.Vote_VOTE_PREPARED:
			e.addEvent(nil, "%s voted PREPARED", name)
		case b.GetVote() == pb.Vote_VOTE_READ_ONLY:
			e.addEvent(nil, "%s voted READ_ONLY: it has nothing to commit", name)
		case b.GetVote() == pb.Vote_VOTE_ABORTED:
			e.addEvent(nil, "%s voted ABORTED: %s", name, dash(reasonText(b.GetReason())))
		case t.GetOutcome() != pb.Outcome_OUTCOME_UNSPECIFIED:
			e.addEvent(nil, "%s had not voted when it was decided", name)
		}
	}
	switch t.GetOutcome() {
	case pb.Outcome_COMMIT:
		e.addEvent(t.GetDecidedAt(), "decided: COMMIT")
	case pb.Outcome_ABORT:
		e.addEvent(t.GetDecidedAt(), "decided: ABORT, because of %s", dash(reasonText(t.GetReason())))
	}
	for _, b := range t.GetBranches() {
		if text, ok := settledTexts[b.GetSettled()]; ok {
			e.addEvent(nil, text, b.GetParticipant())
		}
	}
	if finished(t) {
		e.addEvent(t.GetFinishedAt(), "finished: %s", stateName(t.GetState()))
	}
}

// describeWaiting lists the branches that have yet to vote or to acknowledge.
func (e *explanation) describeWaiting(t *pb.TransactionResponse, registry map[string]*pb.ParticipantInfo) {
	for _, b := range t.GetBranches() {
		m := pendingBranch{Participant: b.GetParticipant(), For: "acknowledgement", Tries: b.GetTries(), LastError: b.GetLastError()}
		if t.GetState() == pb.State_STATE_PREPARING {
			m.For = "vote"
			if b.GetVote() != pb.Vote_VOTE_UNSPECIFIED {
				continue
			}
		} else if !slices.Contains(t.GetPending(), m.Participant) {
			continue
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

func (e *explanation) unfinishedSummary(t *pb.TransactionResponse, now time.Time) string {
	var names []string
	for _, m := range e.Waiting {
		names = append(names, m.Participant)
	}
	who := dash(strings.Join(names, ", ")) + " has"
	if len(names) > 1 {
		who = strings.Join(names, ", ") + " have"
	}
	state := stateName(t.GetState())
	if t.GetBegunAt() != nil {
		state += " for " + durationText(now.Sub(stateSince(t)))
	}
	switch {
	case t.GetState() == pb.State_STATE_COMMITTING:
		return state + ". The decision to COMMIT is final; " + who + " yet to apply it."
	case t.GetState() == pb.State_STATE_ABORTING:
		return state + ". The decision to ABORT is final; " + who + " yet to roll back."
	case len(names) == 0:
		return state + ". Every vote is in; the decision is being logged."
	}
	return state + ". It is not decided: " + who + " yet to vote. It aborts if a vote is still missing at its timeout."
}

func finishedSummary(t *pb.TransactionResponse) string {
	state := stateName(t.GetState())
	switch {
	case t.GetNeedsOperator():
		return state + ", but possibly not as decided everywhere. It is retained until an operator has checked the data."
	case t.GetHeuristic() != pb.Heuristic_HEURISTIC_NONE:
		return state + ", but possibly not as decided everywhere (" + heuristicName(t.GetHeuristic()) + "); an operator has acknowledged this."
	case t.GetState() == pb.State_STATE_COMMITTED:
		return "COMMITTED everywhere."
	}
	return "ABORTED everywhere: " + dash(reasonText(t.GetReason())) + "."
}

func (e *explanation) adviseUnfinished(t *pb.TransactionResponse, registry map[string]*pb.ParticipantInfo) {
	for _, m := range e.Waiting {
		switch p := registry[m.Participant]; {
		case p == nil:
		case p.GetPendingIncarnation() != "":
			e.advise("concordat participants add "+m.Participant+" --accept-incarnation",
				"%s restarted with different data (%s) and is excluded from transactions. Check that its data is complete, then run:", m.Participant, p.GetPendingIncarnation())
		case len(p.GetEndpoints()) == 0:
			e.advise("concordat participants add "+m.Participant+" --endpoint HOST:PORT",
				"%s has not registered since the restore. Restart it with this cluster in --nodes. If it does not register itself:", m.Participant)
		case !p.GetReachable():
			e.advise("concordat participants add "+m.Participant+" --endpoint HOST:PORT",
				"%s does not respond at %s. Check that it is running and that the nodes can reach it. If it has moved:", m.Participant, strings.Join(p.GetEndpoints(), ", "))
		}
	}
	switch {
	case t.GetState() == pb.State_STATE_PREPARING:
		e.advise("concordat tx watch "+e.ID, "Nothing needs to be done: it will be decided by its timeout at the latest. To watch it:")
		e.advise("concordat tx abort "+e.ID, "To abort it now:")
	case len(e.Waiting) == 0:
		e.advise("", "Nothing needs to be done: every branch has answered.")
	default:
		e.advise("concordat tx retry "+e.ID, "The leader retries within 2 s after a participant recovers. To retry now:")
		for _, m := range e.Waiting {
			e.advise("concordat tx resolve "+e.ID+" --give-up "+m.Participant+" --reason TEXT",
				"Only if %s is permanently lost, stop waiting for it. Its data may then disagree with the decision.", m.Participant)
		}
	}
}

// abortAdvice holds the advice for each abort reason.
var abortAdvice = map[pb.Reason_Code]string{
	pb.Reason_CONDITION:   "A condition of its payload did not hold. Nothing was changed; another transaction may be submitted.",
	pb.Reason_CONFLICT:    "Other transactions held a lock that it needs until its deadline. Submit it again under a new id, with a longer deadline.",
	pb.Reason_TIMEOUT:     "A participant did not vote in time. Check whether it is down or slow, then submit again under a new id, possibly with a longer --timeout.",
	pb.Reason_FAILED:      "The participant failed; see its log. Fix the cause, then submit again under a new id.",
	pb.Reason_INVALID:     "The participant does not understand the payload. Correct it, then submit it under a new id.",
	pb.Reason_REQUESTED:   "A client or operator requested the abort. The same work may be submitted under a new id.",
	pb.Reason_MISMATCH:    "The participant has a different payload for this id. Submit under a new id.",
	pb.Reason_SUPERSEDED:  "The participant had rolled the attempt back. Submit again under a new id.",
	pb.Reason_INCARNATION: "The participant's data is not the registered incarnation. Check that the data is complete, accept it, then submit again under a new id.",
	pb.Reason_EXHAUSTED:   "The participant was at capacity. Submit again later under a new id.",
	pb.Reason_CONSTRAINT:  "The payload violates a constraint of the participant's data. Nothing was changed; correct it, then submit it under a new id.",
	pb.Reason_UNSUPPORTED: "The payload uses an operation that is not allowed in a branch. Correct it, then submit it under a new id.",
	pb.Reason_APPLICATION: "The participant's application refused. Nothing was changed; the message says why.",
}

func (e *explanation) adviseFinished(t *pb.TransactionResponse) {
	switch {
	case t.GetNeedsOperator():
		for _, b := range t.GetBranches() {
			if s := b.GetSettled(); s != pb.Settled_SETTLED_DONE && s != pb.Settled_SETTLED_UNSPECIFIED {
				e.advise("", "Check the data of %s, and repair it manually so that it matches the decision %s.",
					b.GetParticipant(), outcomeName(t.GetOutcome()))
			}
		}
		e.advise("concordat tx resolve "+e.ID+" --acknowledge --reason TEXT", "Once the data is correct, acknowledge the transaction so that its record can expire:")
	case t.GetState() == pb.State_STATE_COMMITTED:
		e.advise("", "Nothing needs to be done. During the retention period, submitting the same id returns the same outcome.")
	default:
		command := ""
		if t.GetReason().GetCode() == pb.Reason_INCARNATION {
			command = "concordat participants add " + t.GetReason().GetParticipant() + " --accept-incarnation"
		}
		if text, ok := abortAdvice[t.GetReason().GetCode()]; ok {
			e.advise(command, "%s", text)
		}
	}
}

// heuristicName returns the XA name of a heuristic outcome.
func heuristicName(h pb.Heuristic) string {
	switch h {
	case pb.Heuristic_HEURISTIC_ALL_COMMITTED:
		return "HEURISTIC_COMMIT"
	case pb.Heuristic_HEURISTIC_ALL_ROLLED_BACK:
		return "HEURISTIC_ROLLBACK"
	case pb.Heuristic_HEURISTIC_MAYBE_MIXED:
		return "HEURISTIC_HAZARD"
	}
	return strip(h.String(), "")
}
