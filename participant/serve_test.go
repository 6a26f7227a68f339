package participant_test

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
)

func listen(t *testing.T, address string) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	return l
}

func TestMain(m *testing.M) {
	defer certs.Setup()()
	m.Run()
}

// newConfig returns a valid Config for the service of Example.
func newConfig(t *testing.T) participant.Config {
	t.Helper()
	store, err := kv.Open(t.Context(), kv.Options{Name: "seats", Dir: t.TempDir(), Work: book})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })
	return participant.Config{Store: store, Listener: listen(t, "127.0.0.1:0"), Nodes: []string{"127.0.0.1:1"}}
}

// wildcard is a loopback listener that reports a wildcard address.
type wildcard struct{ net.Listener }

func (wildcard) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4zero, Port: 7301} }

func TestServeNamesFieldsAndNoFlags(t *testing.T) {
	for _, test := range []struct {
		field      string
		invalidate func(c *participant.Config)
	}{
		{"Store", func(c *participant.Config) { c.Store = nil }},
		{"Listener", func(c *participant.Config) { c.Listener = nil }},
		{"Nodes", func(c *participant.Config) { c.Nodes = nil }},
		{"Nodes", func(c *participant.Config) { c.Nodes = []string{"no port"} }},
		{"Advertise", func(c *participant.Config) { c.Advertise = "no port" }},
		{"Advertise", func(c *participant.Config) { c.Listener = wildcard{c.Listener} }},
		{"Credentials", func(c *participant.Config) { c.Credentials = filepath.Join(t.TempDir(), "missing.pem") }},
		{"Credentials", func(c *participant.Config) { c.Credentials, c.Insecure = "seats.pem", true }},
		{"AlertAfter", func(c *participant.Config) { c.AlertAfter = 1 }},
		{"AlertWebhook", func(c *participant.Config) { c.AlertWebhook = "no URL" }},
		{"Credentials", func(c *participant.Config) { c.Nodes = []string{"n1.example:7001"}; t.Setenv(auth.Variable, "") }},
	} {
		c := newConfig(t)
		test.invalidate(&c)
		if err := participant.Serve(t.Context(), c); err == nil || !strings.Contains(err.Error(), test.field) || strings.Contains(err.Error(), "--") {
			t.Errorf("%s: got %v", test.field, err)
		}
		if c.Listener != nil && c.Listener.Close() == nil {
			t.Errorf("%s: the listener stays open", test.field)
		}
	}
}

func TestServiceOfTheExample(t *testing.T) {
	c := newConfig(t)
	nodes, stopLeader := certs.FakeLeader()
	defer stopLeader()
	var log bytes.Buffer // the handler serialises its writes
	c.Nodes = nodes
	c.Logger = slog.New(slog.NewTextHandler(&log, nil))
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	served := make(chan error, 1)
	go func() { served <- participant.Serve(ctx, c) }()
	conn, err := certs.Dial(c.Listener.Addr().String(), auth.Node.Named("n1"))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	seats := pb.NewParticipantClient(conn)
	fence := &pb.Fence{ClusterId: "example", Generation: 1, Term: 1, Participant: "seats"}
	payload := []byte(`{"flight": "LH1"}`)
	for i, want := range []string{`VOTE_PREPARED {"seat": 1}`, `VOTE_PREPARED {"seat": 2}`, "VOTE_ABORTED LH1 is full"} {
		ref := resource.Ref{ID: fmt.Sprint("t", i), Attempt: resource.Attempt{Generation: 1, Term: 1, Sequence: uint64(i) + 1}, Digest: fsm.DigestOf(payload)}
		req := &pb.PrepareRequest{Fence: fence, Branch: branchref.ToProto(ref, "seats"), Payload: payload, BudgetMs: 30_000}
		vote, err := seats.Prepare(ctx, req, grpc.WaitForReady(true))
		for rpc.ReasonOf(err) == rpc.ReasonNotReady { // it has not reached the leader yet
			vote, err = seats.Prepare(ctx, req)
		}
		if got := fmt.Sprintf("%v %s%s", vote.GetVote(), vote.GetResult(), vote.GetReason().GetMessage()); err != nil || got != want {
			t.Fatalf("got %s, %v, want %s", got, err, want)
		}
		if vote.GetVote() == pb.Vote_VOTE_PREPARED {
			if _, err := seats.Commit(ctx, &pb.CommitRequest{Fence: fence, Branch: req.Branch}); err != nil {
				t.Fatal(err)
			}
		}
	}
	stop()
	if err := <-served; err != nil {
		t.Fatal(err)
	}
	if want := "level=INFO msg=serving participant=seats"; !strings.Contains(log.String(), want) || strings.Contains(log.String(), "DEBUG") {
		t.Errorf("want %q and no debug messages in:\n%s", want, &log)
	}
}
