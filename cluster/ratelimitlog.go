package cluster

import (
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/time/rate"
)

// errorInterval is how often Raft may log the same error about the same peer.
const errorInterval = 30 * time.Second

// rateLimitedLogger drops errors that Raft repeats. While a peer is down, Raft logs
// several a second.
type rateLimitedLogger struct {
	hclog.Logger
	limits sync.Map // a *rate.Sometimes for each message and peer
}

// Error implements hclog.Logger.
func (l *rateLimitedLogger) Error(msg string, args ...any) {
	key := msg
	for i := 0; i+1 < len(args); i += 2 {
		if args[i] == "peer" || args[i] == "target" {
			key += fmt.Sprint(args[i+1])
		}
	}
	limit, _ := l.limits.LoadOrStore(key, &rate.Sometimes{Interval: errorInterval})
	limit.(*rate.Sometimes).Do(func() { l.Logger.Error(msg, args...) })
}
