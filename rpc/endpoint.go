package rpc

import (
	"context"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/fsm"
)

// An endpoint says where a participant is served. It has one of two forms (ADR 0068):
//
//	host:port       a separate process, which has the participant's certificate
//	NODE@host:port  an agent inside that node, which shares the node's port and certificate

// agentKey is the metadata key that addresses a call to one of the agents inside a node.
const agentKey = "concordat-agent"

// NodeEndpoint returns the endpoint of the agents inside the node with the given id and gRPC address.
func NodeEndpoint(node, address string) string { return node + "@" + address }

// SplitEndpoint returns the parts of an endpoint. node is empty unless the endpoint is inside a node.
func SplitEndpoint(endpoint string) (node, address string) {
	if node, address, found := strings.Cut(endpoint, "@"); found && fsm.CheckNodeID("", node) == nil {
		return node, address
	}
	return "", endpoint
}

// CheckEndpoint is CheckAddress for an endpoint of either form.
func CheckEndpoint(field, endpoint string) error {
	_, address := SplitEndpoint(endpoint)
	return CheckAddress(field, address)
}

// AgentOf returns the participant whose agent an incoming call is for, or "" if the call is for the node itself.
func AgentOf(ctx context.Context) string {
	if names := metadata.ValueFromIncomingContext(ctx, agentKey); len(names) > 0 {
		return names[0]
	}
	return ""
}

// ProblemNoDatabase is the EndpointState.problem of an agent that answers the leader, but whose pings or logins fail.
const ProblemNoDatabase = "does not reach the database"

// NoDatabaseError is a node's response to Describe while its agent cannot open the database.
func NoDatabaseError(cause error) error {
	return Errorf(ReasonUnreachable, "%s: %v", ProblemNoDatabase, cause)
}

// NoDatabaseCause returns the cause of a NoDatabaseError, or "" for any other error.
func NoDatabaseCause(err error) string {
	if ReasonOf(err) != ReasonUnreachable {
		return ""
	}
	_, cause, _ := strings.Cut(FromError(err).Message, ProblemNoDatabase+": ")
	return cause
}
