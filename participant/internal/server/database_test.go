package server_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// fakeDatabase is a counter that implements Database.
type fakeDatabase struct{ *counter }

func (m *fakeDatabase) Census(context.Context) (*pb.CensusResponse, error) {
	return &pb.CensusResponse{Capacity: 7}, nil
}

func (m *fakeDatabase) Diagnose(context.Context) ([]*pb.Finding, error) {
	return []*pb.Finding{{Level: pb.Finding_FINE, Subject: "counts", Message: "caf\xe9"}}, nil
}

func TestCensusAndDiagnosis(t *testing.T) {
	run(t, func(f *fixture) {
		f.cfg.ResourceManager = &fakeDatabase{f.c}
		f.open()
		if c, err := f.server.Census(f.Context(), nil); err != nil || c.GetCapacity() != 7 {
			f.Errorf("census %v, %v", c, err)
		}
		if d, err := f.server.Diagnose(f.Context(), nil); err != nil || len(d.GetFindings()) != 1 || d.GetFindings()[0].GetMessage() != `caf\xe9` {
			f.Errorf("diagnosis %v, %v", d, err)
		}
	})
}

// slowDiagnosis needs all the time that it gets for its diagnosis.
type slowDiagnosis struct{ fakeDatabase }

func (m *slowDiagnosis) Diagnose(ctx context.Context) ([]*pb.Finding, error) {
	<-ctx.Done()
	return m.fakeDatabase.Diagnose(ctx)
}

func TestSlowDiagnosisAnswersBeforeTheDeadline(t *testing.T) {
	run(t, func(f *fixture) {
		f.cfg.ResourceManager = &slowDiagnosis{fakeDatabase{f.c}}
		f.open()
		ctx, cancel := context.WithTimeout(f.Context(), 3*time.Second)
		defer cancel()
		if d, err := f.server.Diagnose(ctx, nil); err != nil || len(d.GetFindings()) != 1 || ctx.Err() != nil {
			f.Errorf("diagnosis %v, %v; the caller's context: %v", d, err, ctx.Err())
		}
	})
}

func TestNoDatabase(t *testing.T) {
	run(t, func(f *fixture) {
		f.open()
		_, census := f.server.Census(f.Context(), nil)
		_, diagnosis := f.server.Diagnose(f.Context(), nil)
		_, list := f.server.ListInstances(f.Context(), nil)
		_, admission := f.server.Admit(f.Context(), &pb.AdmitRequest{Fence: f.fence()})
		_, check := f.server.CheckCommits(f.Context(), &pb.CheckCommitsRequest{Fence: f.fence()})
		for _, err := range []error{census, diagnosis, list, admission, check} {
			if rpc.ReasonOf(err) != rpc.ReasonUnimplemented || !strings.Contains(err.Error(), "does not use a database") {
				f.Errorf("%v", err)
			}
		}
	})
}
