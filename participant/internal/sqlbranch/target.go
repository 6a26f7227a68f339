package sqlbranch

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
)

// Target is the server that a store must use, according to the cluster's latest instruction (F1 and F2 of
// docs/design/failover.md). The zero value allows any server. It is safe for concurrent use.
type Target struct {
	instance atomic.Pointer[string]

	mu        sync.Mutex // guards watermark
	watermark uint64
}

// Set replaces the instance, and returns the former one or "".
func (t *Target) Set(instance string) (former string) {
	if old := t.instance.Swap(&instance); old != nil {
		return *old
	}
	return ""
}

// Instance returns the instance, or "" before the first Set.
func (t *Target) Instance() string {
	if instance := t.instance.Load(); instance != nil {
		return *instance
	}
	return ""
}

// Check returns a transient error unless a connection to the instance found may be used.
func (t *Target) Check(found string) error {
	if wanted := t.Instance(); wanted != "" && wanted != found {
		return participant.Transient(fmt.Errorf("the DSN leads to instance %s, but the cluster uses %s. After a restart or failover that ends by itself. "+
			"If it lasts, the DSN leads to a copy, a replica or a former primary: see 'concordat alerts list'", found, wanted))
	}
	return nil
}

// MaySettleDirectly reports whether d may be sent to the database without reading anything first. With a target, every
// connection has shown that it reaches that instance (F2). Without one, the DSN may lead to a copy, which only the
// participant's row reveals. A presumed abort always depends on that row (F5).
func (t *Target) MaySettleDirectly(d sqldb.ApplicationDecision) bool {
	return d.ExpectPrepared && !d.Presumed && t.Instance() != ""
}

// RequireWatermark raises the watermark that a server must have before evidence of commits is deleted there.
func (t *Target) RequireWatermark(watermark uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.watermark = max(t.watermark, watermark)
}

// CheckWatermark returns a transient error if evidence must stay on a server with the watermark found.
func (t *Target) CheckWatermark(found uint64) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if found < t.watermark {
		return participant.Transient(errors.New("the server's watermark is behind the cluster's, so it keeps the evidence of its commits"))
	}
	return nil
}

// ErrIncarnation means that a connection has reached a different database from the one that the store opened: the
// participant's row has another incarnation, or is missing. Only opening a store creates that row. The text is short,
// because an alert quotes only 200 characters.
var ErrIncarnation = errors.New("the database was set up again or replaced: check the DSN, and restart a separate agent")

// NotAdmitted is the result of a decision that must wait until the cluster has admitted the server.
var NotAdmitted = resource.Settlement{Message: "the cluster has not admitted this server yet; if that lasts, see 'concordat alerts list'"}
