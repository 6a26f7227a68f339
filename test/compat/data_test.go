package compat

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The fixture has the data directories of three nodes, a key-value store and the agent of an HTTP service, and a backup.
// All were killed after some finished transactions, while one more was decided and another undecided.
const finished = 30

// seatService answers status 503 at the paths that are down, and counts the confirmations.
type seatService struct {
	tryDown, confirmDown atomic.Bool
	confirmed            atomic.Int32
}

func (s *seatService) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch path := r.URL.Path; {
	case path == "/try" && s.tryDown.Load(), path == "/confirm" && s.confirmDown.Load():
		w.WriteHeader(http.StatusServiceUnavailable)
	case path == "/confirm":
		s.confirmed.Add(1)
	}
}

// config has no TLS, because certificates in a fixture would expire.
func config(t *testing.T, seats *seatService) localcluster.Config {
	server := httptest.NewServer(seats)
	t.Cleanup(server.Close)
	dir := t.TempDir()

	return localcluster.Config{
		Dir: dir, Insecure: true, Participants: []string{"payments", "seats"},
		Databases:  map[string]localcluster.Database{"seats": {Kind: "http", Args: []string{"--url", server.URL, "--data-dir", filepath.Join(dir, "seats")}}},
		Env:        []string{"CONCORDAT_HTTP_SECRET=a secret of the tests, long enough"},
		ServerArgs: []string{"--snapshot-threshold", "20", "--snapshot-interval", "200ms"},
	}
}

// booking adds 1 to a key, so a repeated execution would show.
func booking(id, key string, wait pb.Wait) *pb.SubmitRequest {
	return &pb.SubmitRequest{Id: &id, Wait: wait, Timeout: durationpb.New(time.Minute), Branches: []*pb.Branch{
		cluster.Branch("payments", `{"op":"add","key":"`+key+`","delta":1}`), {Participant: "seats", Payload: []byte(`{}`)},
	}}
}

func commit(t *testing.T, c *cluster.Cluster, request *pb.SubmitRequest) {
	t.Helper()
	response, err := c.Client.Submit(cluster.Within(t, cluster.Patience), request)
	if err != nil || response.GetOutcome() != pb.Outcome_COMMIT || response.GetHeuristic() != 0 {
		t.Fatalf("%s: %v, %v", request.GetId(), response, err)
	}
}

func recordData(t *testing.T) []byte {
	seats := &seatService{}
	cfg := config(t, seats)
	cfg.Binary = recordingProgram()
	// A later run dials these addresses until it has learned the new ones, and must not meet another test there.
	network := cluster.Network(t)
	hosts := []string{"n1", "n2", "n3", "payments", "seats"}
	cfg.Host = func(child string) string { return fmt.Sprint(network, 1+slices.Index(hosts, child)) }
	c := cluster.Start(t, cfg)

	for i := range finished {
		commit(t, c, booking(fmt.Sprint("finished-", i), "finished", pb.Wait_COMPLETED))
	}
	eventually.True(t, "every node has a snapshot", func() bool {
		return !slices.ContainsFunc(c.Nodes, func(n *localcluster.Node) bool {
			found, _ := filepath.Glob(filepath.Join(c.Dir, n.ID, "snapshots", "*[0-9]", "state.bin")) // the pattern is valid
			return len(found) == 0
		})
	})
	backup, err := c.Client.Backup(t.Context())
	must(t, err)
	must(t, os.WriteFile(filepath.Join(c.Dir, "backup"), backup, 0o600))

	seats.confirmDown.Store(true)
	commit(t, c, booking("decided", "decided", pb.Wait_DECIDED))

	seats.tryDown.Store(true)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go func() { _, _ = c.Client.Submit(ctx, booking("undecided", "undecided", pb.Wait_DECIDED)) }() // never answered
	eventually.True(t, "the undecided transaction is logged and prepared", func() bool {
		_, err := c.Client.Get(ctx, &pb.GetRequest{Id: "undecided", Stale: true})
		prepared, _ := c.Client.ListPrepared(ctx, "payments")
		return err == nil && slices.ContainsFunc(prepared, func(b *pb.PreparedBranch) bool { return b.GetBranch().GetId() == "undecided" })
	})

	for _, p := range c.Processes() {
		c.Kill(p)
		must(t, os.Remove(p.Log))
	}
	must(t, os.RemoveAll(string(localcluster.CredentialsIn(c.Dir)))) // the unused key of the tests' CA
	return archive(t, c.Dir)
}

func TestDataDirectories(t *testing.T) {
	eachRelease(t, "data.zip", func() []byte { return recordData(t) }, func(t *testing.T, fixture []byte) {
		seats := &seatService{}
		cfg := config(t, seats)
		extract(t, fixture, cfg.Dir)
		c := cluster.Start(t, cfg)

		// The cluster finishes both open transactions by itself.
		eventually.True(t, "the open transactions are confirmed", func() bool { return seats.confirmed.Load() >= 2 })

		eventually.True(t, "the highest cluster version", func() bool {
			status, err := c.Client.Status(t.Context(), c.Nodes[0].RPC)
			return err == nil && status.GetClusterVersion() == fsm.MaxVersion
		})

		// It recognizes their requests, so only the last of these runs. The older ids may have expired by now.
		for _, id := range []string{"decided", "undecided", "new"} {
			commit(t, c, booking(id, id, pb.Wait_COMPLETED))
		}
		want := map[string]string{"finished": strconv.Itoa(finished), "decided": "1", "undecided": "1", "new": "1"}
		if got := c.Scan("payments", ""); !maps.Equal(got, want) {
			t.Errorf("the store has %v, want %v", got, want)
		}

		restore := exec.CommandContext(t.Context(), cluster.Program("concordat"),
			"cluster", "restore", filepath.Join(c.Dir, "backup"), "--id", "n1", "--data-dir", t.TempDir())
		if output, err := restore.CombinedOutput(); err != nil {
			t.Errorf("restore: %v\n%s", err, output)
		}
	})
}
