package explain

import (
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// FailedCallWarning applies to every commit of application branches whose record is lost. Only that record lists the
// branches that the caller meant to commit.
const FailedCallWarning = "A service call that failed or timed out may have left a prepared branch that was not meant to commit. " +
	"The cluster cannot recognize such a branch, so check the application's log."

// BranchText names a branch and its participant.
func BranchText(b *pb.Evidence_Branch) string {
	return "the branch" + IfSet(" %s", b.GetName()) + " at " + b.GetParticipant()
}

// describeEvidence says where a transaction whose decision is lost has committed, and how to replace that decision.
func (e *Explanation) describeEvidence(evidence *pb.Evidence) {
	for _, b := range evidence.GetWaiting() {
		e.addEvent("vote", nil, "%s is prepared, and keeps its locks", BranchText(b))
	}

	var runs []string
	committedAt := map[string][]string{} // by run
	for _, b := range evidence.GetCommitted() {
		if committedAt[b.GetRun()] == nil {
			runs = append(runs, b.GetRun())
		}
		committedAt[b.GetRun()] = append(committedAt[b.GetRun()], b.GetParticipant())
		e.addEvent("delivery", nil, "%s has committed, as its marker shows", BranchText(b))
	}
	for _, run := range runs {
		e.Summary += " Run " + run + " has COMMITTED at " + strings.Join(slices.Compact(committedAt[run]), ", ") + "."
	}
	if len(runs) == 0 {
		e.Summary += " No marker of a commit was found. That proves nothing: markers are deleted, and only interactive transactions leave them."
	}

	if unavailable := strings.Join(evidence.GetUnavailable(), ", "); unavailable != "" {
		e.Summary += " It may have committed at " + unavailable + ", which could not be asked."
		advice := "A decision that depends on a database's markers is refused until it answers."
		if len(runs) == 0 { // otherwise a forced abort could split the transaction
			advice += " If it is permanently lost, add --force and --reason."
		}
		e.advise("concordat doctor", "%s To see why %s did not answer:", advice, unavailable)
	}
	if len(evidence.GetWaiting()) > 0 || e.Transaction != nil {
		e.offerDecision(evidence, runs)
	}
}

// offerDecision adds the decisions that agree with the runs that have markers.
func (e *Explanation) offerDecision(evidence *pb.Evidence, committedRuns []string) {
	if len(committedRuns) > 1 {
		e.advise("", "Only one run can commit, so the id was reused, a branch was committed by hand, or an agent is reporting a false marker. Check the data in each database before you decide.")
		return
	}

	resolve := func(flags string) string { return shell.Command("concordat tx resolve", e.ID, flags) }
	incomplete := slices.IndexFunc(committedRuns, func(run string) bool { return rpc.RunWaits(evidence, run) || run == e.Transaction.GetRun() })
	if len(committedRuns) > 0 && incomplete < 0 {
		e.offer("decide-abort", resolve("--abort"), "The prepared branches are left over from other runs. Confirm that their databases have the writes of the committed run, "+
			"and then roll them back. The command reports ABORTED, but does not undo the commit:")
		return
	}

	interactive := slices.ContainsFunc(evidence.GetWaiting(), func(b *pb.Evidence_Branch) bool { return b.GetRun() != "" })
	if interactive && e.Transaction == nil {
		e.advise("", "%s Before you commit, roll back any such branch in its database.", FailedCallWarning)
	}
	if incomplete >= 0 {
		run := committedRuns[incomplete]
		e.Advice = append(e.Advice, Advice{
			Action: "decide-commit", Run: run, Command: resolve("--commit --run " + run),
			Text: "To commit the remaining branches of run " + run + ", and roll back those of other runs:",
		})
		return
	}

	if interactive {
		e.advise("", "If the application has retried the transaction, a later run may have committed instead. If that run has a prepared branch, commit it with --run. If not, abort.")
	}
	e.offer("decide-commit", resolve("--commit"), "If the client was told COMMIT, or the transaction's effects are visible at any participant:")
	e.offer("decide-abort", resolve("--abort"), "Otherwise, after checking all participants:")
}
