// Package branchref converts a reference to a branch between the form that resource managers use and its wire form.
package branchref

import (
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// ToProto converts r to its wire form for the named participant.
func ToProto(r resource.Ref, participant string) *pb.BranchRef {
	return &pb.BranchRef{Id: r.ID, Attempt: rpc.AttemptProto(r.Attempt), Participant: participant, Digest: r.Digest[:]}
}

// FromProto converts b to a Ref. A digest of the wrong length becomes zero.
func FromProto(b *pb.BranchRef) resource.Ref {
	digest, _ := fsm.DigestFrom(b.GetDigest())
	return resource.Ref{ID: b.GetId(), Attempt: rpc.AttemptFrom(b.GetAttempt()), Digest: digest}
}
