package sqldb

import (
	"context"
	"errors"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// FailoverDatabase is an optional interface for an ApplicationDatabase whose server may restart, or be replaced by one
// that lacks the end of its log (docs/design/failover.md). Applications can prepare branches only after an Admit.
type FailoverDatabase interface {
	ApplicationDatabase
	// ListInstances returns the writable servers that have this participant's incarnation (F3). With Reconnect it
	// ignores Use, and returns what it has found shortly before ctx ends. A response that comes with an error has only TookMs.
	ListInstances(ctx context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error)
	// Use restricts all calls that begin afterwards to one instance (F2). They get a transient error while it cannot be
	// reached. Calls that wait for a former instance fail. Use does not wait for I/O, and is not called concurrently.
	Use(instance string)
	// RequireWatermark makes later calls of Forget and DeleteMarkers delete nothing on a server whose watermark is
	// lower (F1). A lower value than before has no effect.
	RequireWatermark(watermark uint64)
	// FindApplications returns the branches of the runs, each ID:RUN, that are prepared or have a marker (F4). It misses
	// none that commits meanwhile.
	FindApplications(ctx context.Context, runs []string) ([]receipt.Branch, error)
	// CommittedApplications returns this participant's branches of a transaction that have committed and still have a
	// marker. Unlike Markers, it includes those that a service watches.
	CommittedApplications(ctx context.Context, id string) ([]receipt.Branch, error)
	// Admit stores a in the participant's row, durably, and lets applications prepare branches in its epoch (F5). It
	// returns ErrAdmission if the row does not allow that.
	Admit(ctx context.Context, a Admission) error

	// WriteStamp stores the stamp of a restore point in the participant's row, durably (S6). It returns ErrStamp unless
	// the row names the server's instance.
	WriteStamp(ctx context.Context, stamp string) error
	// ClearStamp is like WriteStamp, but removes the stamp. It also returns ErrStamp if the row has another one or none.
	ClearStamp(ctx context.Context, stamp string) error
	// LogPosition returns a target for point-in-time recovery that includes all commits so far, and none that begins later.
	LogPosition(ctx context.Context) (string, error)
}

// Admission is what FailoverDatabase.Admit stores.
type Admission struct {
	// Binding is stored as by Bind, because the instance may lack the last one.
	Binding resource.Binding
	// The instance must be the server's, and the epoch at least the row's.
	Instance string
	Epoch    uint32
	// The row's watermark must be at least From. Within one epoch, it never decreases.
	From, Watermark uint64
	// WatermarkMS is the Unix time of Watermark.
	WatermarkMS int64
	// UncheckedBelow is the lowest epoch to whose branches a presumed abort applies (F6). It never decreases, because a
	// restored cluster may have forgotten an incomplete check.
	UncheckedBelow uint32
}

// ErrAdmission is returned by Admit if the server's state differs from what the leader saw.
var ErrAdmission = errors.New("the server is another instance, is read-only, or has a later epoch or an earlier watermark than the leader has seen")

// ErrStamp is the error of WriteStamp and ClearStamp if the participant's row is not as they expect.
var ErrStamp = errors.New("the server is not the admitted one, or the stamp was removed meanwhile")
