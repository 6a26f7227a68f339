package request

// Without a hold, two calls to one database are two database transactions. The second could not see the writes of the
// first, so the database refuses it. And if the first has only read, a write of the second could lose an update at any
// isolation level. So services report the reads whose level promises to prevent that, the protected reads.

import (
	"context"
	"slices"
	"strings"
)

// The remedy for a second call depends on why it was not served by a hold.
const (
	adviceHold         = "Set the option hold on the caller's transaction (in Go: concordat.WithHold); every service on the way must allow holds"
	adviceMaxHolds     = "This service has max holds 0; raise ServiceConfig.MaxHolds"
	adviceCallBack     = "This is a call-back to a service that is waiting for its own call. Pass the data with that call, or call after its response"
	adviceSameDatabase = "If two services, or a service and the caller, use the same database, let one of them do the work"

	adviceFailedCall = "A failed call may have ended the hold of a service behind it; in that case, run the whole transaction again"

	adviceIndependent = ". Or call concordat.Independent in both, but independent calls do not see each other's writes, " +
		"wait for each other's locks, and " + riskOfIndependence

	riskOfIndependence = "can lose updates" // the specification requires these words in the advice of every library
)

func (r *Request) secondCall(participant, problem string) *Failure {
	return &Failure{Kind: ErrSecondCall, participant: participant, Message: "participant " + participant + " " + problem + ". " + r.secondCallAdvice + adviceIndependent}
}

// describe adds the response that has caused a failure to its message. It gives the advice for a second call only once,
// although the service's reason has it too.
func (r *Request) describe(f *Failure, reply Reply, reason string) *Failure {
	if f.Kind == ErrSecondCall && !r.holding { // that is the cause, so the service can add nothing
		f.Message += " (" + reply.source() + ")"
		return f
	}

	description := reply.describe(reason)
	if f.Kind == ErrSecondCall && strings.Contains(description, riskOfIndependence) { // the service knows best why it has not used a hold
		f.Message = strings.TrimSuffix(f.Message, ". "+r.secondCallAdvice+adviceIndependent)
	}
	f.Message += " (" + description + ")"
	return f
}

// writeAfterProtectedRead returns a failure if the run has read and written one database in two transactions. It needs mu.
func (r *Request) writeAfterProtectedRead() *Failure {
	for _, participant := range r.sum.Reads {
		wroteThere := func(receipt string) bool { return strings.HasPrefix(receipt, participant+"=") }
		if slices.ContainsFunc(r.sum.Receipts, wroteThere) || slices.ContainsFunc(r.sum.Own, wroteThere) {
			problem := "was read in one call and written in another, so its isolation level could not prevent a lost update"
			if r.AskedToHold() {
				problem += ". " + adviceFailedCall
			}
			return r.secondCall(participant, problem)
		}
	}
	return nil
}

func (r *Request) addReads(participants []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.sum.Reads = union(r.sum.Reads, participants)
}

// unknownReads is the failure of a run that cannot go on, because any write could now lose an update unnoticed.
func unknownReads() *Failure {
	return lostHold("a call has failed, and a service behind it has not reported what it had read", nil)
}

// writeMayFollow reports whether the request's caller can still base a write on what the request has read.
func (r *Request) writeMayFollow() bool {
	return r.inService() && r.config.Run.End == "" && !r.runHasFailed()
}

func (b *Branch) mustReportReads() bool {
	weakLevel := b.isolation == "READ COMMITTED" || b.isolation == "READ UNCOMMITTED"
	return !weakLevel && !b.independent && b.r.writeMayFollow()
}

// reportReads finds out whether the reads of a branch were protected. The branch has just ended without a receipt.
func (b *Branch) reportReads(ctx context.Context) error {
	if !b.mustReportReads() {
		return nil
	}

	routine, level := "SELECT concordat.protected_reads", "NULL"
	if p, ok := b.protocol.(*mysqlProtocol); ok {
		routine = p.call("protected_reads")
	}
	if b.isolation != "" {
		level = "'" + strings.ToLower(b.isolation) + "'"
	}

	participants, err := first(b.conn.Query(ctx, routine+"("+level+")"))
	if participants != "" {
		b.r.addReads(strings.Split(participants, "+"))
	}
	return err
}

// reportReadsAfterRelease asks on another connection, for a failed request whose branch has released or lost its own.
func (b *Branch) reportReadsAfterRelease(ctx context.Context) error {
	if !b.queried || !b.mustReportReads() {
		return nil
	}
	if err := b.reconnect(ctx); err != nil {
		return err
	}
	defer b.release()

	err := b.reportReads(ctx)
	b.discard = err != nil
	return err
}
