package rpc

import (
	"context"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A participant may be compromised, so a connection to a named participant bounds and escapes every response and
// error. Code above it may log and show them. Results, keys and values are data and stay unchanged.

// MaxParticipantAlerts is the number of alerts that one participant can have.
const MaxParticipantAlerts = 32

const (
	maxTextBytes     = 2 << 10   // of one text in a response
	maxErrorBytes    = 1 << 10   // of an error's message
	maxDescribeBytes = 256 << 10 // of the response to a probe
	maxHeaderBytes   = 256 << 10 // of the HTTP/2 headers of a response, which carry its error
	// maxFields limits the fields of a response before it is decoded. An empty element of a list takes two bytes
	// on the wire and a hundred times that in memory.
	maxFields = 20_000
	// maxInnerList limits a list within an element of a list, such as the transactions of an alert.
	maxInnerList = 20
)

// IsControl reports whether r can break a line, drive a terminal, or reorder the text around it. That is not true of the
// invisible characters that some scripts need, such as joiners and no-break spaces.
func IsControl(r rune) bool {
	return unicode.IsControl(r) || r > unicode.MaxLatin1 && unicode.In(r, unicode.Bidi_Control, unicode.Zl, unicode.Zp)
}

// ShortName returns a transaction's name as the cluster keeps it: a long one has an ellipsis instead of its start.
// The libraries send only the last 100 characters, so a name of exactly that length counts as long.
func ShortName(name string) string {
	const limit = 100 // characters
	if len(name) < limit {
		return name
	}
	tail := []rune(name[max(0, len(name)-limit*utf8.UTFMax):])
	if len(tail) < limit {
		return name
	}
	return "…" + string(tail[len(tail)-limit+1:])
}

// Escape returns text as one line of at most limit bytes that is safe for logs and terminals. It writes the characters
// that are not graphic as Go escapes, such as \n and \x1b, except for the two joiners that are part of many words.
func Escape(text string, limit int) string {
	var b strings.Builder
	for _, r := range text {
		part := string(r)
		if !strconv.IsGraphic(r) && !unicode.Is(unicode.Join_Control, r) {
			part = strings.Trim(strconv.QuoteRuneToGraphic(r), "'")
		}
		if b.Len()+len(part) > limit {
			break
		}
		b.WriteString(part)
	}
	return b.String()
}

// Invoke makes a unary call. It implements grpc.ClientConnInterface.
func (c *Conn) Invoke(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
	response, ok := reply.(proto.Message)
	if !ok || c.participant == "" {
		return c.ClientConn.Invoke(ctx, method, req, reply, opts...)
	}
	raw := &emptypb.Empty{} // keeps all fields undecoded
	return c.decode(raw, response, c.ClientConn.Invoke(ctx, method, req, raw, opts...))
}

// decode fills response from the undecoded result of a call to a participant, and returns the cleaned error.
func (c *Conn) decode(raw *emptypb.Empty, response proto.Message, err error) error {
	if err == nil {
		err = decodeBounded(raw.ProtoReflect().GetUnknown(), response)
	}
	return sanitize(c.participant, response, err)
}

func decodeBounded(encoded []byte, response proto.Message) error {
	if _, ok := response.(*pb.DescribeResponse); ok && len(encoded) > maxDescribeBytes {
		return Errorf(ReasonInternal, "the response has %d bytes, at most %d are allowed", len(encoded), maxDescribeBytes)
	}
	for rest, fields := encoded, 0; len(rest) > 0; fields++ {
		_, _, n := protowire.ConsumeField(rest)
		if n < 0 || fields == maxFields {
			return Errorf(ReasonInternal, "the response is malformed or has more than %d fields", maxFields)
		}
		rest = rest[n:]
	}
	return proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(encoded, response)
}

// sanitize cleans a participant's response in place, and returns its cleaned error.
func sanitize(participant string, response proto.Message, err error) error {
	if err != nil {
		return sanitizeError(participant, FromError(err))
	}
	switch r := response.(type) {
	case *pb.ReadResponse, *pb.ScanResponse, *pb.SettleBatchResponse:
	case *pb.PrepareResponse: // this case and the next two are part of every transaction, so they avoid reflection
		r.BlockedBy = Escape(r.GetBlockedBy(), fsm.MaxIDBytes)
		if reason := r.GetReason(); reason != nil {
			reason.Participant = participant
			reason.Message = Escape(reason.GetMessage(), fsm.MaxReasonBytes)
		}
	case *pb.SettleResponse:
		r.Message = Escape(r.GetMessage(), fsm.MaxReasonBytes)
	case *pb.SettleApplicationsResponse:
		for _, result := range r.GetResults() {
			result.Message = Escape(result.GetMessage(), fsm.MaxReasonBytes)
		}
	case *pb.DescribeResponse:
		r.Alerts = r.GetAlerts()[:min(len(r.GetAlerts()), MaxParticipantAlerts)]
		sanitizeFields(r.ProtoReflect(), maxFields)
		for _, a := range r.GetAlerts() {
			a.Source = auth.Participant.Named(participant).String()
			a.Participant = participant
			a.Name = fsm.Truncate(a.GetName(), fsm.MaxKindBytes)
			a.Transactions = slices.DeleteFunc(a.Transactions, func(id string) bool { return fsm.CheckID("", id) != nil })
			if !a.GetStartsAt().IsValid() { // JSON could not express it
				a.StartsAt = nil
			}
		}
	default:
		sanitizeFields(response.ProtoReflect(), maxFields)
	}
	return nil
}

// sanitizeFields escapes all texts in m, and shortens its lists to maxList elements.
func sanitizeFields(m protoreflect.Message, maxList int) {
	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		if !field.IsList() {
			m.Set(field, sanitizeValue(v))
			return true
		}
		list := v.List()
		list.Truncate(min(list.Len(), maxList))
		for i := range list.Len() {
			list.Set(i, sanitizeValue(list.Get(i)))
		}
		return true
	})
}

func sanitizeValue(v protoreflect.Value) protoreflect.Value {
	switch x := v.Interface().(type) {
	case string:
		return protoreflect.ValueOfString(Escape(x, maxTextBytes))
	case float64:
		if math.IsNaN(x) || math.IsInf(x, 0) {
			return protoreflect.ValueOfFloat64(0)
		}
	case protoreflect.Message:
		sanitizeFields(x, maxInnerList)
	}
	return v
}

// sanitizeError drops the leader that e names: a client would follow it, also if a node has relayed the error.
func sanitizeError(participant string, e *Error) *Error {
	clean := &Error{
		Reason: e.Reason, Message: Escape(e.Message, maxErrorBytes), Participant: participant,
		Field: Escape(e.Field, maxErrorBytes), Limit: Escape(e.Limit, maxErrorBytes), Txn: Escape(e.Txn, fsm.MaxIDBytes),
		RetryAfter: min(e.RetryAfter, time.Minute), cause: e.cause,
	}
	if _, known := reasons[e.Reason]; !known {
		clean.Reason = ReasonInternal
	}
	return clean
}
