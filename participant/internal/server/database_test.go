package server_test

import (
	"context"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// fakeDatabase is a counter that implements Database.
type fakeDatabase struct{ *counter }

func (m *fakeDatabase) Census(context.Context) (*pb.CensusResponse, error) {
	return &pb.CensusResponse{Capacity: 7}, nil
}

func (m *fakeDatabase) Diagnose(context.Context) ([]*pb.Finding, error) {
	return []*pb.Finding{{Level: pb.Finding_FINE, Subject: "counts"}}, nil
}

func TestCensusAndDiagnosis(t *testing.T) {
	run(t, func(f *fixture) {
		f.cfg.ResourceManager = &fakeDatabase{f.c}
		f.open()
		if c, err := f.server.Census(f.Context(), nil); err != nil || c.GetCapacity() != 7 {
			f.Errorf("census %v, %v", c, err)
		}
		if d, err := f.server.Diagnose(f.Context(), nil); err != nil || len(d.GetFindings()) != 1 {
			f.Errorf("diagnosis %v, %v", d, err)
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
