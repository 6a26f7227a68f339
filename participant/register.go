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
	// registerTry bounds one try, so that what stands in the way is logged in time.
	registerTry = 5 * time.Second
	// registerPauseMin and registerPauseMax pace the tries.
	registerPauseMin = 200 * time.Millisecond
	registerPauseMax = 5 * time.Second
	// unregisterWithin bounds how long a process that stops waits for the cluster.
	unregisterWithin = time.Second
)

// register adds a participant to the registry, in the place of what was registered
// or beside it (join), and tries until that is done or ctx ends. It reports whether
// it may be done. A refusal is logged once and tried again as well: an operator may
// mend what it names (other data, a name in removal), while this process has to
// stay up to be asked who it is.
func register(ctx context.Context, c *client.Client, name, endpoint string, join bool, log hclog.Logger) bool {
	req := &pb.AddParticipantRequest{Name: name, Endpoints: []string{endpoint}, Join: join}
	var said rpc.ErrorReason
	sent := false // a try may have registered it without an answer
	for pause := registerPauseMin; ; pause = min(2*pause, registerPauseMax) {
		try, cancel := context.WithTimeout(ctx, registerTry)
		info, err := c.AddParticipant(try, req)
		cancel()
		if err == nil {
			log.Info("registered", "participant", name, "endpoint", endpoint, "state", info.GetState())
			return true
		}
		sent = sent || !rpc.FromError(err).Definite()
		if reason := rpc.ReasonOf(err); reason != said {
			said = reason
			log.Warn("not registered yet; it is tried again", "participant", name, "endpoint", endpoint, "error", err)
		}
		if Sleep(ctx, pause) != nil {
			return sent
		}
	}
}

// unregister removes the endpoint of a process that stops, so that the leader asks the
// others. The last endpoint stays: the participant is known, and its branches are
// delivered when it returns.
func unregister(c *client.Client, name, endpoint string, log hclog.Logger) {
	ctx, cancel := context.WithTimeout(context.Background(), unregisterWithin)
	defer cancel()
	if _, err := c.RemoveParticipant(ctx, &pb.RemoveParticipantRequest{Name: name, Endpoints: []string{endpoint}}); err != nil {
		log.Warn("the endpoint stays registered: the cluster did not answer in time", "participant", name, "endpoint", endpoint, "error", err)
	}
}
