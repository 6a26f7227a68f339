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
		Short: "Tell what happened to a transaction, what it waits for and what can be done",
		Long: `Tell in words when a transaction began, who voted what, what it waits for, how
often that was tried and failed and why, when it is tried next, and what an
operator can do about it, as commands.

Exit status 1 if nothing is known of the id; what that means is told then too.`,
		Example: `  concordat tx explain booking-42
  concordat tx explain booking-42 -o json`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.runs(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		t, err := c.Get(ctx, &pb.GetRequest{Id: args[0]})
		if rpc.ReasonOf(err) == rpc.ReasonNotFound {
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
			// Without the registry the story is the same but for who is reachable.
			all, _ := c.ListParticipants(ctx)
			for _, p := range all {
				registry[p.GetName()] = p
			}
		}
		return out.explanation(explain(t, registry, time.Now()))
	})
}

// explanation is what happened to a transaction, and what can be done.
type explanation struct {
	ID       string    `json:"id"`
	State    string    `json:"state"`   // Its state, or UNKNOWN.
	Summary  string    `json:"summary"` // The present state in a sentence.
	Timeline []moment  `json:"timeline"`
	Waiting  []waiting `json:"waiting"` // The branches that have yet to vote or to acknowledge.
	Advice   []advice  `json:"advice"`  // What can be done.
}

// moment is something that happened.
type moment struct {
	Time *time.Time `json:"time,omitempty"` // Absent where it is not known by itself.
	Text string     `json:"text"`
}

// waiting is a branch that has yet to vote or to acknowledge.
type waiting struct {
	Participant string   `json:"participant"`
	For         string   `json:"for"`                        // vote or acknowledgement.
	Reachable   *bool    `json:"reachable,omitempty"`        // Whether the leader reaches it; absent if not known.
	Tries       uint32   `json:"tries"`                      // Calls made by this leader in the present phase.
	LastError   string   `json:"last_error"`                 // Why the newest of them failed; empty if none has.
	NextTry     *float64 `json:"next_try_seconds,omitempty"` // In how long it is called again; absent if that is not planned.
}

// advice is something that can be done.
type advice struct {
	Text    string `json:"text"`
	Command string `json:"command"` // What does it; empty if no command does.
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

func (m waiting) text() string {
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
		text += fmt.Sprintf("; called again in %s", secondsText(*m.NextTry))
	case m.NextTry != nil:
		text += "; called again now"
	}
	if m.Reachable != nil && !*m.Reachable {
		text += "; the leader cannot reach it"
	}
	return text
}

// explainUnknown is what can be said of an id that the cluster does not know.
func explainUnknown(id string) *explanation {
	return &explanation{
		ID: id, State: "UNKNOWN",
		Summary: "nothing is known of it. Either it never began, and a delayed submit may still begin it, " +
			"or it finished so long ago that it was forgotten.",
		Timeline: []moment{}, Waiting: []waiting{},
		Advice: []advice{
			{"To be sure that it never begins, refuse the id for good:", "concordat tx abort " + id},
			{"If it is yet to be submitted: wait for it.", "concordat tx watch " + id + " --timeout 1m"},
			{"If you submitted it and kept its --since: submit it again with the same id, content and --since; it runs at most once.", ""},
		},
	}
}

// explain describes a transaction: what happened, what it waits for, and what an operator can
// do. The registry may lack participants.
func explain(t *pb.TransactionResponse, registry map[string]*pb.ParticipantInfo, now time.Time) *explanation {
	e := &explanation{ID: t.GetId(), State: t.GetState().String(), Timeline: []moment{}, Waiting: []waiting{}, Advice: []advice{}}
	switch {
	case t.GetOutcomeOnly():
		e.Summary = stateName(t.GetState()) + ". It finished so long ago that nothing more is kept than its outcome: " + outcomeName(t.GetOutcome()) + "."
	case t.GetState() == pb.State_STATE_ABORTED && t.GetAttempt() == nil:
		e.Summary = "ABORTED: the id was refused before a transaction began, for good."
		e.happened(t.GetDecidedAt(), "refused before it began: %s", reasonText(t.GetReason()))
		e.adviseFinished(t)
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

func (e *explanation) happened(at *timestamppb.Timestamp, format string, args ...any) {
	m := moment{Text: fmt.Sprintf(format, args...)}
	if at != nil {
		m.Time = new(at.AsTime())
	}
	e.Timeline = append(e.Timeline, m)
}

func (e *explanation) advise(command, text string, args ...any) {
	e.Advice = append(e.Advice, advice{fmt.Sprintf(text, args...), command})
}

// settledTexts say how a branch ended.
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
		retried = fmt.Sprintf("; a new try that keeps the priority of %s", priority)
	}
	e.happened(t.GetBegunAt(), "began as attempt %s, with branches at %s%s", attempt, strings.Join(names, ", "), retried)
	for _, b := range t.GetBranches() {
		switch name := b.GetParticipant(); {
		case b.GetVote() == pb.Vote_VOTE_PREPARED:
			e.happened(nil, "%s voted PREPARED", name)
		case b.GetVote() == pb.Vote_VOTE_READ_ONLY:
			e.happened(nil, "%s voted READ_ONLY: it has nothing to commit", name)
		case b.GetVote() == pb.Vote_VOTE_ABORTED:
			e.happened(nil, "%s voted ABORTED: %s", name, dash(reasonText(b.GetReason())))
		case t.GetOutcome() != pb.Outcome_OUTCOME_UNSPECIFIED:
			e.happened(nil, "%s had not voted when it was decided", name)
		}
	}
	switch t.GetOutcome() {
	case pb.Outcome_COMMIT:
		e.happened(t.GetDecidedAt(), "decided: COMMIT")
	case pb.Outcome_ABORT:
		e.happened(t.GetDecidedAt(), "decided: ABORT, because of %s", dash(reasonText(t.GetReason())))
	}
	for _, b := range t.GetBranches() {
		if text, ok := settledTexts[b.GetSettled()]; ok {
			e.happened(nil, text, b.GetParticipant())
		}
	}
	if finished(t) {
		e.happened(t.GetFinishedAt(), "finished: %s", stateName(t.GetState()))
	}
}

// describeWaiting lists the branches that have yet to vote or to acknowledge.
func (e *explanation) describeWaiting(t *pb.TransactionResponse, registry map[string]*pb.ParticipantInfo) {
	for _, b := range t.GetBranches() {
		m := waiting{Participant: b.GetParticipant(), For: "acknowledgement", Tries: b.GetTries(), LastError: b.GetLastError()}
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
		state += " since " + durationText(now.Sub(entered(t)))
	}
	switch {
	case t.GetState() == pb.State_STATE_COMMITTING:
		return state + ". COMMIT is decided and stands; " + who + " yet to apply it."
	case t.GetState() == pb.State_STATE_ABORTING:
		return state + ". ABORT is decided and stands; " + who + " yet to roll back."
	case len(names) == 0:
		return state + ". Every vote is in; the decision is being logged."
	}
	return state + ". It is not decided: " + who + " yet to vote. Without all votes it aborts when its prepare budget ends."
}

func finishedSummary(t *pb.TransactionResponse) string {
	state := stateName(t.GetState())
	switch {
	case t.GetNeedsOperator():
		return state + ", but not as decided everywhere: an operator has to look at it. It is kept until then."
	case t.GetHeuristic() != pb.Heuristic_HEURISTIC_NONE:
		return state + ", but not as decided everywhere (" + heuristicName(t.GetHeuristic()) + "); an operator has seen to it."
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
				"%s came back with other data (%s) and takes no part until they are accepted. Check that nothing is missing in them, then:", m.Participant, p.GetPendingIncarnation())
		case !p.GetReachable():
			e.advise("concordat participants add "+m.Participant+" --endpoint HOST:PORT",
				"%s does not answer at %s. See that it runs and that the nodes reach it; if it moved:", m.Participant, strings.Join(p.GetEndpoints(), ", "))
		}
	}
	switch {
	case t.GetState() == pb.State_STATE_PREPARING:
		e.advise("concordat tx watch "+e.ID, "Nothing needs to be done: it is decided at the latest when its prepare budget ends. To see it happen:")
		e.advise("concordat tx abort "+e.ID, "To abort it now:")
	case len(e.Waiting) == 0:
		e.advise("", "Nothing needs to be done: every branch has answered.")
	default:
		e.advise("concordat tx retry "+e.ID, "Nothing needs to be done where a participant comes back: it is called within 2 s. To call it now:")
		for _, m := range e.Waiting {
			e.advise("concordat tx resolve "+e.ID+" --give-up "+m.Participant+" --operator NAME",
				"Only if %s is gone for good: no longer wait for it. Its data may then disagree with the decision.", m.Participant)
		}
	}
}

// abortAdvice says what may help after an abort, by its reason.
var abortAdvice = map[pb.Reason_Code]string{
	pb.Reason_CONDITION:   "A condition of its payload did not hold. Nothing was changed; another transaction may be submitted.",
	pb.Reason_CONFLICT:    "Other transactions held a lock that it needs until its deadline. Submit it again under a new id, with a longer deadline.",
	pb.Reason_TIMEOUT:     "Not every vote came in time. See whether the participant is up or slow, then submit again under a new id; a longer --timeout gives it more time.",
	pb.Reason_FAILED:      "The participant could not do its work; its log says why. Then submit again under a new id.",
	pb.Reason_INVALID:     "The participant does not understand the payload. Mend it, then submit it under a new id.",
	pb.Reason_REQUESTED:   "It was asked for. The same work may be submitted under a new id.",
	pb.Reason_MISMATCH:    "The participant holds other content under this id. Submit under a new id.",
	pb.Reason_SUPERSEDED:  "The participant had rolled the attempt back. Submit again under a new id.",
	pb.Reason_INCARNATION: "The participant's data are not those that are registered. Check that nothing is missing in them and accept them, then submit again.",
	pb.Reason_EXHAUSTED:   "The participant had no room for it. Submit again later under a new id.",
	pb.Reason_CONSTRAINT:  "A constraint of the participant's data does not allow it. Nothing was changed; mend the payload, then submit it under a new id.",
	pb.Reason_UNSUPPORTED: "The payload asks for what cannot be part of a branch. Mend it, then submit it under a new id.",
	pb.Reason_APPLICATION: "The participant's application refused. Nothing was changed; the message says why.",
}

func (e *explanation) adviseFinished(t *pb.TransactionResponse) {
	switch {
	case t.GetNeedsOperator():
		for _, b := range t.GetBranches() {
			if s := b.GetSettled(); s != pb.Settled_SETTLED_DONE && s != pb.Settled_SETTLED_UNSPECIFIED {
				e.advise("", "Look at the data of %s: what the transaction wrote there must be as if it had been decided %s. Mend it by hand.",
					b.GetParticipant(), outcomeName(t.GetOutcome()))
			}
		}
		e.advise("concordat tx resolve "+e.ID+" --acknowledge --operator NAME", "When the data are right: acknowledge it, so that it may be forgotten.")
	case t.GetState() == pb.State_STATE_COMMITTED:
		e.advise("", "Nothing needs to be done. It is kept for a while, so that the same id gives the same answer.")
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

// heuristicName is XA's word for how a transaction ended whose branches were settled by hand.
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
