package agent_test

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
)

// newService returns a valid Service.
func newService(t *testing.T) agent.Service {
	t.Helper()
	store, err := kv.Open(t.Context(), kv.Options{Dir: filepath.Join(t.TempDir(), "seats.db"), Work: kv.Operations, Name: "seats"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := store.Close(); err != nil {
			t.Errorf("close the store: %v", err)
		}
	})
	port, reservation, err := localcluster.ReservePort()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = reservation.Close() })
	return agent.Service{
		Config: agent.Config{Name: "seats", ResourceManager: store}, Nodes: []string{"127.0.0.1:1"}, Listen: fmt.Sprint("127.0.0.1:", port),
	}
}

func TestServeNamesInvalidField(t *testing.T) {
	for want, invalidate := range map[string]func(s *agent.Service){
		"--nodes":          func(s *agent.Service) { s.Nodes = nil },
		"--listen":         func(s *agent.Service) { s.Listen = "no port" },
		"--metrics-listen": func(s *agent.Service) { s.MetricsListen = "no port" },
		"--advertise":      func(s *agent.Service) { s.Listen = "0.0.0.0:0" },
		"Credentials":      func(s *agent.Service) { s.Credentials = certs.For(auth.Participant.Named("other")) },
		"Name":             func(s *agent.Service) { s.Name = "Seats!" },
		"ResourceManager":  func(s *agent.Service) { s.ResourceManager = nil },
		"AlertAfter":       func(s *agent.Service) { s.AlertAfter = 1 },
	} {
		t.Run(want, func(t *testing.T) {
			s := newService(t)
			invalidate(&s)
			if err := agent.Serve(t.Context(), s); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v", err)
			}
		})
	}
}

// Serve serves the participant and its reads until the context ends, even if registration fails.
func TestServe(t *testing.T) {
	s := newService(t)
	nodes, stopLeader := certs.FakeLeader()
	defer stopLeader()
	s.Nodes = nodes
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	served := make(chan error, 1)
	go func() { served <- agent.Serve(ctx, s) }()
	conn, err := certs.Dial(s.Listen, auth.Admin)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	d, err := pb.NewParticipantClient(conn).Describe(ctx, &pb.DescribeRequest{}, grpc.WaitForReady(true))
	if err != nil || d.GetName() != "seats" || d.GetKind() != "kv" {
		t.Errorf("Describe: %v, %v", d, err)
	}
	if r, err := pb.NewKVClient(conn).Read(ctx, &pb.ReadRequest{Keys: []string{"a"}}); err != nil || len(r.GetItems()) != 1 {
		t.Errorf("read %v, %v", r, err)
	}
	stop()
	if err := <-served; err != nil {
		t.Errorf("Serve: %v", err)
	}
}
