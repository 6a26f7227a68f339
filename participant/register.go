package participant

import (
	"context"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	registerTimeout   = 5 * time.Second // per call, so that a failure is logged promptly
	registerPauseMin  = 200 * time.Millisecond
	registerPauseMax  = 5 * time.Second
	unregisterTimeout = time.Second
)

// register adds endpoint to the registry, replacing the participant's other endpoints unless join is set. It
// retries until it succeeds or ctx ends, and reports whether the endpoint may be registered. It also retries
// after a rejection: the process must keep serving Describe while an operator fixes the cause.
func register(ctx context.Context, c *client.Client, name, endpoint string, join bool, log hclog.Logger) bool {
	req := &pb.AddParticipantRequest{Name: name, Endpoints: []string{endpoint}, Join: join}
	var logged rpc.ErrorReason
	sent := false // a call may have succeeded although its response was lost
	for pause := registerPauseMin; ; pause = min(2*pause, registerPauseMax) {
		callCtx, cancel := context.WithTimeout(ctx, registerTimeout)
		info, err := c.AddParticipant(callCtx, req)
		cancel()
		if err == nil {
			log.Info("registered", "participant", name, "endpoint", endpoint, "state", info.GetState())
			return true
		}
		sent = sent || !rpc.FromError(err).Definite()
		if reason := rpc.ReasonOf(err); reason != logged {
			logged = reason
			log.Warn("not registered yet, retrying", "participant", name, "endpoint", endpoint, "error", err)
		}
		if Sleep(ctx, pause) != nil {
			return sent
		}
	}
}

// unregister removes the endpoint of a stopping process, so that the leader uses the others. The cluster keeps
// a participant's last endpoint and delivers pending decisions there after a restart.
func unregister(c *client.Client, name, endpoint string, log hclog.Logger) {
	ctx, cancel := context.WithTimeout(context.Background(), unregisterTimeout)
	defer cancel()
	if _, err := c.RemoveParticipant(ctx, &pb.RemoveParticipantRequest{Name: name, Endpoints: []string{endpoint}}); err != nil {
		log.Warn("the endpoint stays registered: the cluster did not answer in time", "participant", name, "endpoint", endpoint, "error", err)
	}
}
