package fsm

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// encodeTxn returns t as an encoded fsmpb.Txn, the form in which a finished transaction is retained. It appends the
// fields itself, because building the message for proto.Marshal slows Apply by a fifth.
func encodeTxn(t *Txn) string {
	w := make(wire, 0, 256).text(1, t.ID).number(2, t.BeginIndex).text(3, t.Submitter).text(4, t.Run)
	w = w.number(5, t.DecideIndex).number(6, t.FinishIndex).attempt(7, &t.Attempt).number(8, uint64(t.State))
	w = w.number(9, uint64(t.TimeoutMS)).reason(10, t.Reason)
	w = w.number(11, uint64(t.BegunMS)).number(12, uint64(t.DecidedAfterMS)).number(13, uint64(t.FinishedAfterMS))
	for _, b := range t.Branches {
		branch := make(wire, 0, 64).text(1, b.Participant).bytes(2, b.Digest[:]).number(3, uint64(b.Vote)).number(4, uint64(b.Settled))
		w = w.bytes(14, branch.flag(5, b.Truncated).flag(6, b.Application).bytes(7, b.Content).reason(8, b.Reason).number(9, uint64(b.Epoch)))
	}
	if t.digest != nil {
		w = w.bytes(15, t.digest[:])
	}
	return string(w.attempt(16, t.First).flag(17, t.Refused).flag(18, t.Acknowledged).flag(19, t.MayRepeatLost).text(20, t.Name))
}

// wire is an encoded message. Each method appends the field with the number n, unless its value is zero.
type wire []byte

func (w wire) number(n protowire.Number, v uint64) wire {
	if v == 0 {
		return w
	}
	return protowire.AppendVarint(protowire.AppendTag(w, n, protowire.VarintType), v)
}

func (w wire) bytes(n protowire.Number, v []byte) wire {
	if len(v) == 0 {
		return w
	}
	return protowire.AppendBytes(protowire.AppendTag(w, n, protowire.BytesType), v)
}

func (w wire) flag(n protowire.Number, v bool) wire   { return w.number(n, protowire.EncodeBool(v)) }
func (w wire) text(n protowire.Number, v string) wire { return w.bytes(n, []byte(v)) }

func (w wire) attempt(n protowire.Number, a *Attempt) wire {
	if a == nil {
		return w
	}
	return w.bytes(n, make(wire, 0, 32).number(1, uint64(a.Generation)).number(2, a.Term).number(3, a.Sequence))
}

// reason also appends an empty Reason, which differs from none.
func (w wire) reason(n protowire.Number, r *Reason) wire {
	if r == nil {
		return w
	}
	reason := wire{}.number(1, uint64(r.Code)).text(2, r.Participant).text(3, r.Message)
	return protowire.AppendBytes(protowire.AppendTag(w, n, protowire.BytesType), reason)
}

// decodeHead decodes only the first three fields of a record, which is enough to sort, skip or drop it.
func decodeHead(encoded string) (id string, beginIndex uint64, submitter string) {
	for b := []byte(encoded); len(b) > 0; {
		number, _, n := protowire.ConsumeTag(b)
		switch b = b[n:]; number {
		case 1:
			id, n = protowire.ConsumeString(b)
		case 2:
			beginIndex, n = protowire.ConsumeVarint(b)
		case 3:
			submitter, n = protowire.ConsumeString(b)
		default:
			n = len(b)
		}
		b = b[n:]
	}
	return id, beginIndex, submitter
}

func decodeTxn(encoded string) *Txn {
	p := new(fsmpb.Txn)
	invariant(proto.Unmarshal([]byte(encoded), p) == nil, "a finished record cannot be read") // encodeTxn wrote it
	return txnFrom(p)
}

func txnFrom(p *fsmpb.Txn) *Txn {
	t := &Txn{
		ID: p.GetId(), Run: p.GetRun(), Name: p.GetName(), Submitter: p.GetSubmitter(), Attempt: attemptFrom(p.GetAttempt()), State: State(p.GetState()),
		Refused: p.GetRefused(), Acknowledged: p.GetAcknowledged(), MayRepeatLost: p.GetMayRepeatLost(),
		TimeoutMS: p.GetTimeoutMs(), Reason: reasonFrom(p.GetReason()),
		BeginIndex: p.GetBeginIndex(), DecideIndex: p.GetDecideIndex(), FinishIndex: p.GetFinishIndex(),
		BegunMS: p.GetBegunMs(), DecidedAfterMS: p.GetDecidedAfterMs(), FinishedAfterMS: p.GetFinishedAfterMs(),
	}
	if p.GetFirst() != nil {
		t.First = new(attemptFrom(p.GetFirst()))
	}
	if digest, ok := DigestFrom(p.GetDigest()); ok {
		t.digest = new(digest)
	}
	for _, b := range p.GetBranches() {
		digest, _ := DigestFrom(b.GetDigest())
		t.Branches = append(t.Branches, Branch{
			Participant: b.GetParticipant(), Digest: digest, Vote: Vote(b.GetVote()), Settled: Settled(b.GetSettled()),
			Truncated: b.GetTruncated(), Application: b.GetApplication(), Epoch: b.GetEpoch(), Content: b.GetContent(), Reason: reasonFrom(b.GetReason()),
		})
	}
	return t
}
