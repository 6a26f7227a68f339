package client

import (
	"context"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// GetPolicy returns the grants, tokens and revocations.
func (c *Client) GetPolicy(ctx context.Context, req *pb.GetPolicyRequest) (*pb.Policy, error) {
	return invokeAny(ctx, c, pb.NewAccessClient, pb.AccessClient.GetPolicy, req)
}

// SetGrant replaces the grant of an identity. A grant that has only an identity removes it.
func (c *Client) SetGrant(ctx context.Context, req *pb.Grant) (*pb.Grant, error) {
	return mutate(ctx, c, pb.NewAccessClient, pb.AccessClient.SetGrant, req)
}

// CreateToken creates a bearer token for HTTP. Only this response contains its secret.
func (c *Client) CreateToken(ctx context.Context, req *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	return mutate(ctx, c, pb.NewAccessClient, pb.AccessClient.CreateToken, req)
}

// RevokeToken deletes a token. It returns NOT_FOUND if there is none with this id.
func (c *Client) RevokeToken(ctx context.Context, id string) (*pb.Token, error) {
	return mutate(ctx, c, pb.NewAccessClient, pb.AccessClient.RevokeToken, &pb.RevokeTokenRequest{Id: id})
}

// Revoke makes nodes and participants reject one certificate, or all certificates and tokens of an identity.
func (c *Client) Revoke(ctx context.Context, req *pb.Revocation) (*pb.Revocation, error) {
	return mutate(ctx, c, pb.NewAccessClient, pb.AccessClient.Revoke, req)
}

// Reinstate undoes the Revoke of an identity other than a node. It returns NOT_FOUND if there is no such revocation.
func (c *Client) Reinstate(ctx context.Context, req *pb.Revocation) (*pb.Revocation, error) {
	return mutate(ctx, c, pb.NewAccessClient, pb.AccessClient.Reinstate, req)
}

// ListAudit returns one page of the audit log, newest record first.
func (c *Client) ListAudit(ctx context.Context, req *pb.ListAuditRequest) (*pb.ListAuditResponse, error) {
	return invokeAny(ctx, c, pb.NewAccessClient, pb.AccessClient.ListAudit, req)
}

// RecordAudit adds a participant's record to the audit log; see access.Guard.Audit.
func (c *Client) RecordAudit(ctx context.Context, req *pb.AuditRecord) (*pb.RecordAuditResponse, error) {
	return mutate(ctx, c, pb.NewAccessClient, pb.AccessClient.RecordAudit, req)
}
