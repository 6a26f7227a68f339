package coordinator

import (
	"context"
	"maps"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// revocationReserve is the part of fsm.MaxPolicyBytes that only revocations may use.
const revocationReserve = fsm.MaxPolicyBytes / 8

// ChangePolicy logs the policy that results from change, without the tokens that expired before nowMS. It returns
// NOT_READY if another change was logged first.
func (l *Leadership) ChangePolicy(ctx context.Context, nowMS int64, change func(*fsm.Policy) error) error {
	var old *fsm.Policy
	l.Replica.View(func(m *fsm.Machine) { old = m.Policy() })
	p := old.Clone()
	if err := change(p); err != nil {
		return err
	}
	maps.DeleteFunc(p.Tokens, func(_ string, t *fsm.Token) bool { return t.ExpiresMS < nowMS })
	encoded, limit := p.Encode(), fsm.MaxPolicyBytes
	if len(p.Revoked) == len(old.Revoked) {
		limit = max(limit-revocationReserve, len(old.Encode()))
	}
	if len(encoded) > limit {
		return rpc.Errorf(rpc.ReasonConflictingState, "grants, tokens and revocations would take %d bytes, and the limit is %d; remove some that are unused", len(encoded), limit)
	}
	_, err := l.propose(ctx, "", &fsmpb.Command{Kind: &fsmpb.Command_SetPolicy{SetPolicy: &fsmpb.SetPolicy{Policy: encoded}}})
	return err
}

// RecordAudit logs a record of the audit log, or its result.
func (l *Leadership) RecordAudit(ctx context.Context, r *pb.AuditRecord) error {
	_, err := l.propose(ctx, "", &fsmpb.Command{Kind: &fsmpb.Command_Audit{Audit: &fsmpb.Audit{
		Id: r.GetId(), Recorder: r.GetRecorder(), Caller: r.GetCaller(), Credential: r.GetCredential(),
		Method: r.GetMethod(), Request: r.GetRequest(), Reason: r.GetReason(), Result: r.GetResult(),
	}}})
	return err
}
