package server

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// ListMarkers returns the branches of a transaction whose markers show that they have committed (A7).
func (s *Server) ListMarkers(ctx context.Context, req *pb.ListMarkersRequest) (*pb.ListMarkersResponse, error) {
	if err := s.verifyInstance(ctx, req.GetFence()); err != nil {
		return nil, err
	}
	committed, err := s.fence.epoch.db.CommittedApplications(ctx, req.GetId())
	if err != nil {
		return nil, rpc.Errorf(rpc.ReasonParticipantUnavailable, "cannot list the markers now: %w", err)
	}

	resp := &pb.ListMarkersResponse{}
	owned := s.owns(req.GetFence().GetClusterId())
	for _, b := range committed {
		if owned(b) {
			resp.Branches = append(resp.Branches, b.Name)
		}
	}
	slices.Sort(resp.Branches)
	return resp, s.fence.epoch.check(req.GetFence())
}

// markerPause is the shortest time between two passes over the markers.
const markerPause = time.Second

// markerCleaner keeps the table of markers from growing.
type markerCleaner struct {
	*Server
	timeout retry.Timeout
	pace    scanPace
}

// markerLoop deletes the markers that the leader no longer needs, until ctx ends (A8).
func (c *markerCleaner) markerLoop(ctx context.Context, db sqldb.ApplicationDatabase) {
	after := "" // a pass that fails continues here, so that markers that must stay do not hide the later ones
	for c.activity.pause(ctx, c.pace.endPass(markerPause)) == nil {
		if c.standsBy() { // the endpoint in use deletes them
			continue
		}
		for more := true; more; more = after != "" {
			next, err := c.deleteMarkers(ctx, db, after)
			if err != nil {
				c.log.Debug("cannot delete markers now, trying again later", "error", err)
				break
			}
			after = next
		}
	}
}

// deleteMarkers handles one page. next is the name after which the next page starts, or empty after the last page.
func (c *markerCleaner) deleteMarkers(ctx context.Context, db sqldb.ApplicationDatabase, after string) (next string, err error) {
	ctx, done := c.timeout.Start(ctx, settleTimeout)
	defer done()
	// Read the markers before asking the leader. In the opposite order, an answer of "no record" could predate the
	// branch's Submit.
	start := time.Now()
	page, err := db.Markers(ctx, after, maxBatch)
	if err != nil {
		return "", err
	}
	c.pace.observe(start)

	if len(page) == 0 {
		return "", nil
	}
	if len(page) == maxBatch {
		next = page[maxBatch-1].Name
	}
	// Skip the markers of a former cluster, because a single one would make the leader reject the whole inquiry.
	cluster, err := c.clusterID(ctx)
	owned := c.owns(cluster)
	if page = slices.DeleteFunc(page, func(m sqldb.Marker) bool { return !owned(m.Branch) }); err != nil || len(page) == 0 {
		return next, err
	}

	req := &pb.ApplicationOutcomesRequest{}
	for _, m := range page {
		req.Committed = append(req.Committed, m.Name)
		req.CommittedAges = append(req.CommittedAges, uint32(max(m.Age, 0)/time.Second))
	}
	resp, err := c.askLeader(ctx, forgetInquiryTimeout, req)
	if err != nil {
		return "", err
	}

	finished := setOf(resp.GetFinished())
	var deletable []receipt.Branch
	for _, m := range page {
		if finished[m.Name] {
			deletable = append(deletable, m.Branch)
		}
	}
	if len(deletable) > 0 {
		c.fence.epoch.requireWatermark(resp.GetWatermark())
		if err := db.DeleteMarkers(ctx, deletable); err != nil {
			return "", err
		}
		c.metrics.forgotten.Add(float64(len(deletable)))
	}
	return next, nil
}

func setOf[T comparable](list []T) map[T]bool {
	set := make(map[T]bool, len(list))
	for _, e := range list {
		set[e] = true
	}
	return set
}

const (
	// scanPauseFactor makes markerLoop spend at most a thirtieth of its time scanning, unless maxScanPause applies.
	scanPauseFactor = 30
	maxScanPause    = time.Minute
)

// scanPace spaces the passes of markerLoop by their cost. While a long snapshot is open, as during a dump, the
// database keeps all deleted rows, and each pass has to skip them again. The zero value is ready.
type scanPace struct {
	current, previous time.Duration // the time of the queries in this pass and in the one before
}

// observe adds a successful query that began at start to the current pass.
func (p *scanPace) observe(start time.Time) { p.current += time.Since(start) }

// endPass returns the pause before the next pass, which is at least shortest. A single slow pass does not lengthen it.
func (p *scanPace) endPass(shortest time.Duration) time.Duration {
	cost := min(p.current, p.previous)
	p.previous = p.current
	p.current = 0
	return max(shortest, min(scanPauseFactor*cost, maxScanPause))
}
