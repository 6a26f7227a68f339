package access

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// reasonKey is the metadata key of an operator's reason. The suffix lets gRPC carry any UTF-8.
	reasonKey = "concordat-reason-bin"
	// resultTimeout is how long a response waits for its result to be recorded. It covers a failover.
	resultTimeout = 5 * time.Second
)

// WithReason returns a context whose calls give the audit log a reason: at most 512 bytes of UTF-8.
func WithReason(ctx context.Context, reason string) context.Context {
	if reason == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, reasonKey, reason)
}

// auditCall runs the handler of a call, through Audit if the row requires it.
func (g *Guard) auditCall(ctx context.Context, r *row, req any, handler func() error) error {
	c := CallerOf(ctx)
	if !r.Audited || c.role == auth.Client || c.role == auth.Participant || g.forwardedByNode(ctx) {
		return handler()
	}
	reason := strings.Join(metadata.ValueFromIncomingContext(ctx, reasonKey), ", ")
	if f, ok := req.(interface{ GetForce() bool }); ok && f.GetForce() && strings.TrimSpace(reason) == "" {
		return rpc.FieldErrorf("reason", "required with force", "none")
	}
	record := &pb.AuditRecord{Caller: c.String(), Credential: c.credentialName(), Method: r.name(), Request: requestText(req), Reason: reason}
	if r.CreatesLog {
		return g.auditAfter(ctx, record, handler)
	}
	return g.Audit(ctx, record, handler)
}

// auditAfter runs action and, if it succeeds, adds record to the audit log.
func (g *Guard) auditAfter(ctx context.Context, record *pb.AuditRecord, action func() error) error {
	if err := g.complete(record); err != nil {
		return err
	}
	if err := action(); err != nil {
		return err
	}
	_ = g.runAndLog(record, func() error { return nil })
	_, err := g.Leader.RecordAudit(ownContext{ctx}, record)
	return err
}

// complete checks and redacts the reason of a record, and sets its id and recorder.
func (g *Guard) complete(record *pb.AuditRecord) error {
	reason := record.GetReason()
	if len(reason) > fsm.MaxReasonBytes || !utf8.ValidString(reason) {
		return rpc.FieldErrorf("reason", fmt.Sprintf("at most %d bytes of UTF-8", fsm.MaxReasonBytes), "%d bytes", len(reason))
	}
	record.Id, record.Recorder, record.Reason = rand.Text(), g.self.String(), redact(reason)
	return nil
}

// forwardedByNode reports whether another node has received and audited the call.
func (g *Guard) forwardedByNode(ctx context.Context) bool {
	peer, _ := auth.PeerOf(ctx)
	return (peer.Role == auth.Node || !g.Enforces() && !auth.InMemory(ctx)) && len(metadata.ValueFromIncomingContext(ctx, callerKey)) > 0
}

// Audit adds record to the audit log, runs action, records its result and returns it. If the record cannot be added
// before ctx is done, Audit does not run action. It sets the record's id, recorder and result, and redacts its reason.
func (g *Guard) Audit(ctx context.Context, record *pb.AuditRecord, action func() error) error {
	if err := g.complete(record); err != nil {
		return err
	}
	ctx = ownContext{ctx}
	if _, err := g.Leader.RecordAudit(ctx, record); err != nil {
		e := *rpc.FromError(err)
		if !e.Definite() {
			e.Reason = rpc.ReasonNotReady // the record may exist, but the action certainly had no effect
		}
		e.Message = "nothing was done, because the audit log cannot record the request: " + e.Message
		return &e
	}
	result := g.runAndLog(record, action)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), resultTimeout)
	defer cancel()
	if _, err := g.Leader.RecordAudit(ctx, record); err != nil {
		g.log.Warn("the audit log may lack the result of an action", "id", record.GetId(), "error", err)
	}
	return result
}

// runAndLog runs action, sets the record's result and writes the record to the log of the process.
func (g *Guard) runAndLog(r *pb.AuditRecord, action func() error) error {
	err := action()
	if r.Result = "OK"; err != nil {
		r.Result = fsm.Truncate(redact(rpc.FromError(err).Error()), fsm.MaxReasonBytes)
	}
	g.log.Info("audit", "id", r.GetId(), "caller", r.GetCaller(), "credential", r.GetCredential(), "method", r.GetMethod(),
		"request", hclog.Quote(r.GetRequest()), "reason", hclog.Quote(r.GetReason()), "result", hclog.Quote(r.GetResult()))
	return err
}

// requestText returns a request as compact JSON, or "" for a stream.
func requestText(req any) string {
	m, ok := req.(proto.Message)
	if !ok {
		return ""
	}
	var text bytes.Buffer
	encoded, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)
	if err != nil || json.Compact(&text, encoded) != nil {
		fmt.Fprint(&text, m) // such as a duration that JSON cannot express
	}
	return fsm.Truncate(redact(text.String()), fsm.MaxAuditRequestBytes)
}
