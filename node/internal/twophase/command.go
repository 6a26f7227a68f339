package twophase

import (
	"bytes"
	"encoding/json/jsontext"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// minDigestBytes is the payload size from which Begin includes the payload's digest, so that replicas need not
// compute it. For smaller payloads the digest would add too much to the log.
const minDigestBytes = 1 << 10

// Branches returns all branches of req: its payloads, its receipts, and last its own receipts. The payload of an
// application branch is its name.
func Branches(req *pb.SubmitRequest) []*pb.Branch {
	branches := slices.Clip(req.GetBranches())
	for _, receipt := range slices.Concat(req.GetReceipts(), req.GetOwnReceipts()) {
		participant, name, _ := strings.Cut(receipt, "=")
		branches = append(branches, &pb.Branch{Participant: participant, Payload: []byte(name)})
	}
	return branches
}

// BeginCommand returns the command that begins req as attempt a. content and digests come from ContentDigest.
// content is omitted if replicas can derive it from the payloads' digests.
func BeginCommand(req *pb.SubmitRequest, a fsm.Attempt, content fsm.Digest, digests []fsm.Digest) *fsmpb.Begin {
	branches := Branches(req)
	c := &fsmpb.Begin{
		Id: req.GetId(), Run: req.GetRun(), Attempt: AttemptLog(a),
		Since: req.GetSince(), HasSince: req.Since != nil, TimeoutMs: timeoutMS(req),
		Branches: make([]*fsmpb.BeginBranch, len(branches)),
	}
	for i, b := range branches {
		c.Branches[i] = &fsmpb.BeginBranch{Participant: b.GetParticipant(), Payload: b.GetPayload(), Application: i >= len(req.GetBranches())}
		if len(b.GetPayload()) >= minDigestBytes {
			c.Branches[i].Digest = digests[i][:]
		}
	}
	if content != digestOf(branches, digests) {
		c.Digest = content[:]
	}
	return c
}

// Provisional returns the record that the BeginCommand with the same arguments will create, except for its log index
// and time. The leader drives this record while the Begin is being logged (P2).
func Provisional(req *pb.SubmitRequest, a fsm.Attempt, content fsm.Digest, digests []fsm.Digest) *fsm.Txn {
	t := &fsm.Txn{
		ID: req.GetId(), Run: req.GetRun(), Attempt: a, State: fsm.Preparing, TimeoutMS: timeoutMS(req),
		Branches: make([]fsm.Branch, len(digests)),
	}
	for i, b := range Branches(req) {
		t.Branches[i] = fsm.Branch{Participant: b.GetParticipant(), Digest: digests[i], Content: b.GetPayload()}
		if i >= len(req.GetBranches()) {
			t.Branches[i].Application = true
			t.Branches[i].Vote = fsm.VotePrepared
		}
	}
	t.SetDigest(content)
	return t
}

func timeoutMS(req *pb.SubmitRequest) uint32 {
	if req.GetTimeout() == nil {
		return uint32(fsm.DefaultTimeout.Milliseconds())
	}
	return uint32(req.GetTimeout().AsDuration().Milliseconds())
}

// DecideCommand returns the command for a Decide effect. It omits results that would take the total above
// fsm.MaxLoggedResultBytes.
func DecideCommand(d *Driver) *fsmpb.Command {
	rec := d.rec
	decision := d.decision
	c := &fsmpb.Decide{
		Id: rec.ID, Attempt: AttemptLog(rec.Attempt), Commit: decision.Commit, Reason: reasonLog(decision.Reason),
		Votes: make([]*fsmpb.BranchVote, len(rec.Branches)),
	}
	remaining := fsm.MaxLoggedResultBytes
	for i := range c.Votes {
		a := &d.branches[i].Answer
		v := &fsmpb.BranchVote{Vote: uint32(a.Vote), Reason: reasonLog(a.Reason), Epoch: a.Epoch}
		if len(a.Result) <= remaining {
			v.Result = a.Result
			remaining -= len(a.Result)
		} else {
			v.Truncated = true
		}
		c.Votes[i] = v
	}
	return &fsmpb.Command{Kind: &fsmpb.Command_Decide{Decide: c}}
}

// RestartCommand returns the command for a Restart effect.
func RestartCommand(d *Driver, next fsm.Attempt) *fsmpb.Command {
	c := &fsmpb.Restart{Id: d.rec.ID, Attempt: AttemptLog(d.rec.Attempt), Next: AttemptLog(next)}
	return &fsmpb.Command{Kind: &fsmpb.Command_Restart{Restart: c}}
}

// OperatorAbortMessage is the reason of an abort that replaces a lost decision.
const OperatorAbortMessage = "an operator aborted it after the cluster lost its decision"

// OperatorDecideCommand returns the command with which an operator replaces the lost decision of rec (P14). A
// commit implies that every branch voted PREPARED. The results of the votes are lost.
func OperatorDecideCommand(rec *fsm.Txn, commit bool) *fsmpb.Command {
	c := &fsmpb.Decide{Id: rec.ID, Attempt: AttemptLog(rec.Attempt), Commit: commit, ByOperator: true}
	vote := &fsmpb.BranchVote{Vote: uint32(fsm.VotePrepared), Truncated: true}
	if !commit {
		vote = &fsmpb.BranchVote{}
		c.Reason = reasonLog(&fsm.Reason{Code: fsm.ReasonRequested, Message: OperatorAbortMessage})
	}
	c.Votes = slices.Repeat([]*fsmpb.BranchVote{vote}, len(rec.Branches))
	return &fsmpb.Command{Kind: &fsmpb.Command_Decide{Decide: c}}
}

// FinishCommand returns the command that finishes rec. settled(i) is the acknowledgement of branch i.
func FinishCommand(rec *fsm.Txn, settled func(i int) fsm.Settled) *fsmpb.Command {
	c := &fsmpb.Finish{Id: rec.ID, Attempt: AttemptLog(rec.Attempt), Settled: make([]uint32, len(rec.Branches))}
	for i := range c.Settled {
		c.Settled[i] = uint32(settled(i))
	}
	return &fsmpb.Command{Kind: &fsmpb.Command_Finish{Finish: c}}
}

// ContentDigest hashes the branches of a Submit. content covers the participants and the canonical payloads, and
// identifies a retry of the same request. each holds the digests of the original payloads, which participants
// verify.
func ContentDigest(branches []*pb.Branch) (content fsm.Digest, each []fsm.Digest) {
	each = make([]fsm.Digest, len(branches))
	canonicals := make([]fsm.Digest, len(branches))
	for i, b := range branches {
		each[i] = fsm.DigestOf(b.GetPayload())
		canonicals[i] = each[i]
		if text := canonical(b.GetPayload()); !bytes.Equal(text, b.GetPayload()) {
			canonicals[i] = fsm.DigestOf(text)
		}
	}
	return digestOf(branches, canonicals), each
}

// canonical returns a JSON object or array with sorted fields and without whitespace or needless escapes. Numbers
// keep their spelling. Any other payload is returned unchanged, as is JSON with duplicate fields or invalid
// Unicode, which parsers interpret differently.
func canonical(payload []byte) []byte {
	v := jsontext.Value(payload)
	if kind := v.Kind(); kind != '{' && kind != '[' {
		return payload
	}
	v = bytes.Clone(payload)
	if v.Format(canonicalForm...) != nil {
		return payload
	}
	return v
}

var canonicalForm = []jsontext.Options{jsontext.ReorderRawObjects(true)}

func digestOf(branches []*pb.Branch, payloads []fsm.Digest) fsm.Digest {
	return fsm.DigestOfContent(len(branches), func(i int) (string, fsm.Digest) { return branches[i].GetParticipant(), payloads[i] })
}

// reasonLog converts a reason to its log form. It truncates the message, because a Decide carries one per branch
// and must fit into a log entry.
func reasonLog(r *fsm.Reason) *fsmpb.Reason {
	if r == nil {
		return nil
	}
	return &fsmpb.Reason{Code: uint32(r.Code), Participant: r.Participant, Message: fsm.Truncate(r.Message, fsm.MaxReasonBytes)}
}

// AttemptLog converts an attempt to its log form.
func AttemptLog(a fsm.Attempt) *fsmpb.Attempt {
	return &fsmpb.Attempt{Generation: a.Generation, Term: a.Term, Sequence: a.Sequence}
}
