package suite

import (
	"bytes"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var inputChecks = []Check{
	{"input/digest of the payload", "P3", 0,
		"the digest identifies the content, so a payload that does not match it must not run", func(t *checkRun) {
			b := t.newBranch()
			b.Digest = t.newBranch().Digest
			t.expectError("Prepare of "+b.String()+" with the payload of another digest", t.vote(b).err, rpc.ReasonInvalidArgument)
			t.commit(b) // nothing was prepared
		}},
	{"input/malformed request", "P16", 0,
		"unless a malformed request fails with INVALID_ARGUMENT, the leader retries it until the budget expires", malformedInput},
	{"input/unknown payload", "P5", effects | operations,
		"an invalid payload can never succeed, but an error would be retried until the budget expires", func(t *checkRun) {
			for _, payload := range []string{"", "no json", `{"ops":[{"op":"frob","key":"a"}]}`, `{"ops":[{"op":"add","key":"a","delta":1.5}]}`} {
				v := t.vote(t.newBranch().withPayload("a", []byte(payload)))
				if rpc.ReasonOf(v.err) != rpc.ReasonInvalidArgument && !v.aborted(pb.Reason_INVALID) {
					t.fail("Prepare of the payload "+payload, "VOTE_ABORTED(INVALID)", "%s", v)
				}
			}
		}},
	{"input/large payload", "P16", effects | operations,
		"clients may send up to 64 KiB per branch", func(t *checkRun) {
			b := t.newBranch()
			b.ID = strings.Repeat("i", fsm.MaxIDBytes-len(b.ID)) + b.ID
			// Leading whitespace does not change the JSON, but must be transmitted and hashed.
			b = b.withPayload(b.key, append(bytes.Repeat([]byte(" "), fsm.MaxPayloadBytes-len(b.Payload)), b.Payload...))
			t.transact(b)
		}},
	{"ids/hostile", "P16", 0,
		"storage keys derived from ids must not collide, even if one id is a prefix of another", func(t *checkRun) {
			// Alternately commit and roll back ids that are prefixes of one another.
			x := strings.Repeat("x", fsm.MaxIDBytes-1)
			var branches []branch
			for _, id := range []string{
				"a", "p", "pq", "ab", "a.", "p.", "p.q", "a.b", "A", "P", "p-", "a-", "a_", "p_", "0", "1", "11", "00", "-", "_", x, x + "x",
			} {
				b := t.withID(id, t.unique("k"))
				t.prepare(b)
				branches = append(branches, b)
			}
			for i, b := range branches {
				// Do not repeat the Prepare here: it would recreate a branch that a colliding id deleted.
				t.settle(b, i%2 == 0)
			}
			t.crash()
			for _, b := range branches {
				t.prepare(b)
			}
		}},
}

func malformedInput(t *checkRun) {
	for name, corrupt := range map[string]func(r *pb.PrepareRequest){
		"an empty id":          func(r *pb.PrepareRequest) { r.Branch.Id = "" },
		"an id of 49 bytes":    func(r *pb.PrepareRequest) { r.Branch.Id = strings.Repeat("x", fsm.MaxIDBytes+1) },
		"an id with a slash":   func(r *pb.PrepareRequest) { r.Branch.Id = "a/b" },
		"an id of dots":        func(r *pb.PrepareRequest) { r.Branch.Id = ".." },
		"an id with a newline": func(r *pb.PrepareRequest) { r.Branch.Id = "a\n" },
		"no attempt":           func(r *pb.PrepareRequest) { r.Branch.Attempt = nil },
		"sequence 0":           func(r *pb.PrepareRequest) { r.Branch.Attempt.Sequence = 0 },
		"a future term":        func(r *pb.PrepareRequest) { r.Branch.Attempt.Term = r.Fence.Term + 1 },
		"a digest of 15 bytes": func(r *pb.PrepareRequest) { r.Branch.Digest = r.Branch.Digest[:15] },
		"no branch":            func(r *pb.PrepareRequest) { r.Branch = nil },
		"no fence":             func(r *pb.PrepareRequest) { r.Fence = nil },
		"term 0":               func(r *pb.PrepareRequest) { r.Fence.Term = 0 },
		"a payload of 64 KiB + 1": func(r *pb.PrepareRequest) {
			r.Payload = bytes.Repeat([]byte(" "), fsm.MaxPayloadBytes+1)
			d := fsm.DigestOf(r.Payload)
			r.Branch.Digest = d[:]
		},
	} {
		err := t.vote(t.newBranch(), corrupt).err
		// A missing fence or branch may also be reported as the wrong participant or cluster.
		r := rpc.ReasonOf(err)
		if name == "no fence" && r == rpc.ReasonWrongCluster || (name == "no fence" || name == "no branch") && r == rpc.ReasonWrongParticipant {
			continue
		}
		t.expectError("Prepare with "+name, err, rpc.ReasonInvalidArgument)
	}
}
