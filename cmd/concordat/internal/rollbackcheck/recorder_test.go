package rollbackcheck

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/settle"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestOnlyRetriesMayShareAnID(t *testing.T) {
	// Requests arrive a second apart, so a long attempt overlaps the previous one.
	const short, long = time.Millisecond, time.Minute
	type request func(*recorder)
	submit := func(run, name string, took time.Duration) request {
		report := &pb.Report{Name: name, Duration: durationpb.New(took)}
		req := &pb.SubmitRequest{Id: new("key"), Run: run, Branches: []*pb.Branch{{}}, Report: report}
		return func(r *recorder) { r.addSubmit(req, time.Now(), func() {}) }
	}
	fail := func(failure pb.Report_Failure, name string, took time.Duration) request {
		report := &pb.Report{Name: name, Duration: durationpb.New(took), Failure: failure}
		return func(r *recorder) { r.addReport(&pb.ReportRequest{Id: "key", Report: report}) }
	}
	commit := submit("1", "order", short)

	for name, test := range map[string]struct {
		first, second request
		passes        bool
	}{
		"the rejection is reported":     {commit, fail(pb.Report_CLUSTER_ERROR, "order", long), true},
		"the Submit is repeated":        {commit, submit("1", "order", long), true},
		"a retry after the rejection":   {commit, submit("2", "order", short), true},
		"that retry fails":              {commit, fail(pb.Report_DEADLOCK, "order", short), true},
		"a retry after a failure":       {fail(pb.Report_DEADLOCK, "order", short), commit, true},
		"the outer transaction commits": {commit, submit("2", "order", long), false},
		"the outer transaction fails":   {commit, fail(pb.Report_APPLICATION_ERROR, "order", long), false},
		"another name commits":          {commit, submit("2", "pay", short), false},
		"another name has failed":       {fail(pb.Report_APPLICATION_ERROR, "pay", short), commit, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := &check{expected: 1}
			c.recorder.setCounting(true)
			test.first(&c.recorder)
			time.Sleep(time.Second)
			test.second(&c.recorder)

			if result := c.summarize(nil, nil); result.Passed != test.passes || result.Inconclusive == test.passes {
				t.Errorf("%s: %v", name, result)
			}
		})
	}
}

func TestAReleaseEndsOnlyItsOwnRun(t *testing.T) {
	var r recorder
	r.addRelease(&pb.ReleaseRequest{Id: "key", Run: "first"})

	const timedOut = ""
	for name, want := range map[string]bool{"first": true, "retry": false, timedOut: false} {
		if got := r.hasEnded(settle.Run{ID: "key", Name: name}); got != want {
			t.Errorf("run %q has ended: %t, want %t", name, got, want)
		}
	}
}
