package server

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/receipt"
)

// markerPause is the time between two passes over the markers.
const markerPause = time.Second

// markerLoop deletes the markers that the leader no longer needs, until ctx ends (A8).
func (s *Server) markerLoop(ctx context.Context, db sqldb.ApplicationDatabase) {
	after := "" // a pass that fails continues here, so that markers that must stay do not hide the later ones
	for s.activity.pause(ctx, markerPause) == nil {
		for more := true; more; more = after != "" {
			next, err := s.deleteMarkers(ctx, db, after)
			if err != nil {
				s.log.Debug("cannot delete markers now, trying again later", "error", err)
				break
			}
			after = next
		}
	}
}

// deleteMarkers handles one page. next is the name after which the next page starts, or empty after the last page.
func (s *Server) deleteMarkers(ctx context.Context, db sqldb.ApplicationDatabase, after string) (next string, err error) {
	ctx, done := s.timeouts.markers.Start(ctx, settleTimeout)
	defer done()
	// The markers are read before the question. An earlier "no record" could be from before a branch's Submit.
	page, err := db.Markers(ctx, after, maxBatch)
	if err != nil || len(page) == 0 {
		return "", err
	}
	if len(page) == maxBatch {
		next = page[maxBatch-1].Name
	}
	// Markers of a former cluster stay. The leader would reject the whole question for one of them.
	cluster, err := s.clusterID(ctx)
	owned := s.owns(cluster)
	if page = slices.DeleteFunc(page, func(m sqldb.Marker) bool { return !owned(m.Branch) }); err != nil || len(page) == 0 {
		return next, err
	}

	req := &pb.ApplicationOutcomesRequest{}
	for _, m := range page {
		req.Committed = append(req.Committed, m.Name)
		req.CommittedAges = append(req.CommittedAges, uint32(max(m.Age, 0)/time.Second))
	}
	resp, err := s.askLeader(ctx, forgetInquiryTimeout, req)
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
		s.fence.epoch.requireWatermark(resp.GetWatermark())
		if err := db.DeleteMarkers(ctx, deletable); err != nil {
			return "", err
		}
		s.metrics.forgotten.Add(float64(len(deletable)))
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
