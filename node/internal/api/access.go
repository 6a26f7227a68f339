package api

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/big"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	maxTokenLifetime = 10 * 365 * 24 * time.Hour
	// maxIDPrefixBytes leaves room for a UUID in a transaction id.
	maxIDPrefixBytes = fsm.MaxIDBytes - 36
	// maxAuditRecordBytes is above the sum of the limits of a record's fields.
	maxAuditRecordBytes = 4 << 10
)

// GetPolicy returns the leader's policy. It does not wait for an election, because another request is blocked on the answer.
func (s *Server) GetPolicy(ctx context.Context, req *pb.GetPolicyRequest) (*pb.Policy, error) {
	return atLeaderOnce(ctx, s, pb.Access_GetPolicy_FullMethodName, req, func(l *coordinator.Leadership) (*pb.Policy, error) {
		p := view(s, (*fsm.Machine).Policy)
		if req.KnownVersion != nil && req.GetKnownVersion() == p.Version {
			return &pb.Policy{Version: p.Version, Members: s.Replica.MemberNodes()}, nil
		}
		out := access.PolicyProto(p)
		out.Members = s.Replica.MemberNodes()
		return out, l.State.Verify(ctx) // the policy of a deposed leader could undo a revocation
	})
}

// changePolicy runs change at the leader and logs the changed policy.
func changePolicy[T any](ctx context.Context, s *Server, method string, req proto.Message, change func(*fsm.Policy) (*T, error)) (*T, error) {
	if access.CallerOf(ctx).Anonymous() { // the change would stay valid after a restart with TLS
		return nil, rpc.Errorf(rpc.ReasonConflictingState, "node %s runs with --insecure, so it has no access control to change", s.Cluster.NodeID)
	}
	return atLeader(ctx, s, method, req, func(l *coordinator.Leadership) (resp *T, err error) {
		err = logPolicy(ctx, l.State, s.Cluster.Wall().UnixMilli(), func(p *fsm.Policy) (err error) {
			resp, err = change(p)
			return err
		})
		return resp, err
	})
}

// revocationReserve is the part of fsm.MaxPolicyBytes that only revocations may use.
const revocationReserve = fsm.MaxPolicyBytes / 8

// logPolicy logs the policy that results from change, without the tokens that expired before nowMS. It returns
// NOT_READY if another change was logged first.
func logPolicy(ctx context.Context, state *replicated.State, nowMS int64, change func(*fsm.Policy) error) error {
	old := replicated.Read(state, (*fsm.Machine).Policy)
	p := old.Clone()
	if err := change(p); err != nil {
		return err
	}
	maps.DeleteFunc(p.Tokens, func(_ string, t *fsm.Token) bool { return t.ExpiresMS < nowMS })
	size := p.Size()
	limit := fsm.MaxPolicyBytes
	if len(p.Revoked) == len(old.Revoked) {
		limit = max(limit-revocationReserve, old.Size())
	}
	if size > limit {
		return rpc.Errorf(rpc.ReasonConflictingState, "grants, tokens and revocations would take %d bytes, and the limit is %d; remove some that are unused", size, limit)
	}
	_, err := state.Propose(ctx, "", p.Command())
	return err
}

// SetGrant replaces or removes the grant of an identity. It returns the grant with its id prefix.
func (s *Server) SetGrant(ctx context.Context, req *pb.Grant) (*pb.Grant, error) {
	if err := completeGrant(req); err != nil {
		return nil, err
	}
	if req.GetRole() != "" && req.GetIdentity() == access.CallerOf(ctx).String() {
		return nil, errLockout
	}
	return changePolicy(ctx, s, pb.Access_SetGrant_FullMethodName, req, func(p *fsm.Policy) (*pb.Grant, error) {
		delete(p.Grants, req.GetIdentity())
		for _, other := range p.Grants {
			if a, b := req.GetIdPrefix(), other.IDPrefix; a != "" && b != "" && (strings.HasPrefix(a, b) || strings.HasPrefix(b, a)) {
				return nil, rpc.Errorf(rpc.ReasonConflictingState, "the id prefix %q overlaps with %q of %s, so one client could see and abort the other's transactions; choose another --id-prefix", a, b, other.Identity)
			}
		}
		if req.GetRole() != "" || hasScope(req) || len(req.GetPause()) > 0 {
			p.Grants[req.GetIdentity()] = access.GrantFrom(req)
		}
		return req, nil
	})
}

var errLockout error = rpc.Errorf(rpc.ReasonConflictingState, "this would lock you out; use other credentials of an operator")

func hasScope(g *pb.Grant) bool {
	return len(g.GetParticipants()) > 0 || len(g.GetRead()) > 0 || g.GetIdPrefix() != "" || g.GetAllIds()
}

// completeGrant checks a grant, and sets the default id prefix if the grant is for a client.
func completeGrant(g *pb.Grant) error {
	id, err := parseIdentity(g.GetIdentity(), auth.Client, auth.Operator, auth.Backup)
	if (hasScope(g) || auth.Role(g.GetRole()) == auth.Client) && g.GetIdPrefix() == "" && !g.GetAllIds() {
		g.IdPrefix = id.Name + "-"
	}
	role := auth.Role(g.GetRole())
	prefix := g.GetIdPrefix()
	switch {
	case err != nil:
		return err
	case role != "" && (id.Role != auth.Operator || role != auth.Client && role != auth.Viewer):
		return rpc.FieldErrorf("role", "viewer or client, and only for an operator", "%.64q for %s", role, id)
	case hasScope(g) && cmp.Or(role, id.Role) != auth.Client:
		return rpc.FieldErrorf("role", "client, if participants, read, id_prefix or all_ids are set", "%s", cmp.Or(role, id.Role))
	case len(g.GetPause()) > 0 && cmp.Or(role, id.Role) != auth.Client && id.Role != auth.Backup:
		return rpc.FieldErrorf("role", "client or backup, if pause is set", "%s", cmp.Or(role, id.Role))
	case prefix != "" && g.GetAllIds():
		return rpc.FieldErrorf("id_prefix", "no prefix if all_ids is set", "%.64q", prefix)
	case len(prefix) > maxIDPrefixBytes || fsm.CheckID("id_prefix", prefix+"0") != nil:
		return rpc.FieldErrorf("id_prefix", fmt.Sprintf("1 to %d bytes of [A-Za-z0-9._-] (set it with --id-prefix; the default is NAME-)", maxIDPrefixBytes), "%.64q", prefix)
	}
	return cmp.Or(checkGranted("participants", g.GetParticipants()), checkGranted("read", g.GetRead()), checkGranted("pause", g.GetPause()))
}

func checkGranted(field string, participants []string) error {
	for i, name := range participants {
		if err := fsm.CheckParticipant(fmt.Sprintf("%s[%d]", field, i), name); err != nil && name != access.AllParticipants {
			return err
		}
	}
	return nil
}

// parseIdentity parses a request's identity field, which must have one of the roles.
func parseIdentity(text string, roles ...auth.Role) (auth.Identity, error) {
	id, err := auth.ParseIdentity(text)
	if err != nil || !slices.Contains(roles, id.Role) {
		return id, rpc.FieldErrorf("identity", fmt.Sprintf("ROLE/NAME, with one of the roles %v and a name of 1 to 64 bytes of [A-Za-z0-9._-]", roles), "%.80q", text)
	}
	return id, nil
}

// CreateToken creates a token. A retry creates another one; the secret of the first is then lost.
func (s *Server) CreateToken(ctx context.Context, req *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	if _, err := parseIdentity(req.GetIdentity(), auth.Client, auth.Viewer, auth.Operator); err != nil {
		return nil, err
	}
	lifetime := access.DefaultTokenLifetime
	if req.GetLifetime() != nil {
		lifetime = req.GetLifetime().AsDuration()
	}
	if lifetime < time.Second || lifetime > maxTokenLifetime {
		return nil, rpc.FieldErrorf("lifetime", fmt.Sprintf("1s to %s", maxTokenLifetime), "%s", lifetime)
	}
	return changePolicy(ctx, s, pb.Access_CreateToken_FullMethodName, req, func(p *fsm.Policy) (*pb.CreateTokenResponse, error) {
		t, secret := access.NewToken(req.GetIdentity(), access.CallerOf(ctx).String(), s.Cluster.Wall().Add(lifetime))
		p.Tokens[t.ID] = t
		return &pb.CreateTokenResponse{Token: access.TokenProto(t), Secret: secret}, nil
	})
}

// RevokeToken deletes a token.
func (s *Server) RevokeToken(ctx context.Context, req *pb.RevokeTokenRequest) (*pb.Token, error) {
	return changePolicy(ctx, s, pb.Access_RevokeToken_FullMethodName, req, func(p *fsm.Policy) (*pb.Token, error) {
		t := p.Tokens[access.TokenID(req.GetId())]
		if t == nil {
			return nil, rpc.Errorf(rpc.ReasonNotFound, "no token has this id; 'concordat access list' shows the tokens")
		}
		delete(p.Tokens, t.ID)
		return access.TokenProto(t), nil
	})
}

// Revoke revokes an identity or a certificate. It does not revoke the identity of a member, because that would
// have no effect; RemoveMember does.
func (s *Server) Revoke(ctx context.Context, req *pb.Revocation) (*pb.Revocation, error) {
	subject, err := subjectOf(req)
	if err != nil {
		return nil, err
	}
	if access.CallerOf(ctx).RevokedBy(&fsm.Policy{Revoked: []string{subject}}) {
		return nil, errLockout
	}
	return changePolicy(ctx, s, pb.Access_Revoke_FullMethodName, req, func(p *fsm.Policy) (*pb.Revocation, error) {
		if id, err := auth.ParseIdentity(subject); err == nil && id.Role == auth.Node && s.IsMember(id.Name) {
			return nil, rpc.Errorf(rpc.ReasonConflictingState, "%s is a member: remove it from the cluster, which also revokes it, or revoke the serial number of its certificate", subject)
		}
		p.Revoked = append(p.Revoked, subject)
		return req, nil
	})
}

// Reinstate undoes the Revoke of an identity. Revocations of serial numbers, which may be a node's, are final:
// a lagging follower would apply the revocation and disconnect the leader that has the reinstatement.
func (s *Server) Reinstate(ctx context.Context, req *pb.Revocation) (*pb.Revocation, error) {
	subject, err := subjectOf(req)
	if err != nil {
		return nil, err
	}
	if req.GetSerial() != "" {
		return nil, rpc.Errorf(rpc.ReasonConflictingState, "the revocation of a serial number is final; issue a new certificate")
	}
	return changePolicy(ctx, s, pb.Access_Reinstate_FullMethodName, req, func(p *fsm.Policy) (*pb.Revocation, error) {
		i := slices.Index(p.Revoked, subject)
		if i < 0 {
			return nil, rpc.Errorf(rpc.ReasonNotFound, "%s is not revoked; 'concordat access list' shows the revocations", subject)
		}
		p.Revoked = slices.Delete(p.Revoked, i, i+1)
		return req, nil
	})
}

// subjectOf returns the identity or the serial number, in the form of fsm.Policy.Revoked.
func subjectOf(r *pb.Revocation) (string, error) {
	if (r.GetIdentity() == "") == (r.GetSerial() == "") {
		return "", rpc.FieldErrorf("identity", "either an identity or a serial number", "both or neither")
	}
	if r.GetIdentity() != "" {
		id, err := parseIdentity(r.GetIdentity(), auth.Roles...)
		return id.String(), err
	}
	if digits := strings.ReplaceAll(r.GetSerial(), ":", ""); len(digits) <= 40 { // OpenSSL prints colons
		if serial, ok := new(big.Int).SetString(digits, 16); ok && serial.Sign() > 0 {
			return serial.Text(16), nil
		}
	}
	return "", rpc.FieldErrorf("serial", "a positive number of at most 40 hexadecimal digits", "%.80q", r.GetSerial())
}

// RecordAudit logs a record of the audit log, or its result. A node that is not a member can only add a result, such
// as that of its own removal.
func (s *Server) RecordAudit(ctx context.Context, req *pb.AuditRecord) (*pb.RecordAuditResponse, error) {
	if err := cmp.Or(fsm.CheckNodeID("id", req.GetId()), checkBytes("request", proto.Size(req), maxAuditRecordBytes)); err != nil {
		return nil, err
	}
	if c := access.CallerOf(ctx); c.Role == auth.Node && !s.IsMember(c.Name) {
		var recent []*fsm.AuditRecord
		s.Replica.View(func(m *fsm.Machine) { recent, _ = m.Audit(0, maxList) })
		switch i := slices.IndexFunc(recent, func(r *fsm.AuditRecord) bool { return r.ID == req.GetId() && r.Recorder == req.GetRecorder() }); {
		case i < 0:
			return nil, access.NotMemberError(c.Identity)
		case recent[i].Result != "" || req.GetResult() == "": // it would change nothing, and only fill the Raft log
			return &pb.RecordAuditResponse{}, nil
		}
	}
	return atLeader(ctx, s, pb.Access_RecordAudit_FullMethodName, req, func(l *coordinator.Leadership) (*pb.RecordAuditResponse, error) {
		return &pb.RecordAuditResponse{}, logAudit(ctx, l.State, req)
	})
}

// logAudit logs a record of the audit log, or its result.
func logAudit(ctx context.Context, state *replicated.State, r *pb.AuditRecord) error {
	c := &fsmpb.Audit{
		Id: r.GetId(), Recorder: r.GetRecorder(), Caller: r.GetCaller(), Credential: r.GetCredential(),
		Method: r.GetMethod(), Request: r.GetRequest(), Reason: r.GetReason(), Result: r.GetResult(),
	}
	_, err := state.Propose(ctx, "", &fsmpb.Command{Kind: &fsmpb.Command_Audit{Audit: c}})
	return err
}

// ListAudit returns one page of the leader's audit log.
func (s *Server) ListAudit(ctx context.Context, req *pb.ListAuditRequest) (*pb.ListAuditResponse, error) {
	if req.GetLimit() > maxList {
		return nil, rpc.FieldErrorf("limit", "1 to 1000", "%d", req.GetLimit())
	}
	return atLeader(ctx, s, pb.Access_ListAudit_FullMethodName, req, func(l *coordinator.Leadership) (*pb.ListAuditResponse, error) {
		var records []*fsm.AuditRecord
		out := &pb.ListAuditResponse{}
		s.Replica.View(func(m *fsm.Machine) {
			records, out.More = m.Audit(req.GetBefore(), cmp.Or(int(req.GetLimit()), defaultList))
		})
		for _, r := range records {
			out.Records = append(out.Records, &pb.AuditRecord{
				Id: r.ID, Number: r.Number, Time: timestamppb.New(time.UnixMilli(r.UnixMS)), Recorder: r.Recorder, Caller: r.Caller,
				Credential: r.Credential, Method: r.Method, Request: r.Request, Reason: r.Reason, Result: r.Result,
			})
		}
		return out, l.State.Verify(ctx)
	})
}
