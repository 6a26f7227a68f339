// Package tcc tests transactions with a KV branch and a TCC branch, using real processes: a cluster, a KV
// participant, the agent (concordat agent http) and the service in docs/examples/http. A proxy pauses
// calls so that the agent or the service can be killed at each step. The service's ledger is then checked.
package tcc

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/debian"
)

const example = "../../docs/examples/http/seats.py"

func TestMain(m *testing.M) {
	os.Exit(cluster.Main(m, func(dir string) error { return cmp.Or(cluster.Build()(dir), debian.Need("python3", "python3")) }))
}

// service is the example as a process.
type service struct {
	*local.Process
	url, secretFile string
}

func startService(t *testing.T) service {
	t.Helper()
	dir := t.TempDir()
	s := service{secretFile: filepath.Join(dir, "secret")}
	script, err1 := filepath.Abs(example)
	port, reservation, err2 := local.ReservePort()
	err3 := os.WriteFile(s.secretFile, []byte("only agent and service know it\n"), 0o600)
	if err := errors.Join(err1, err2, err3); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = reservation.Close() })
	s.url = fmt.Sprintf("http://127.0.0.1:%d", port)
	s.Process = cluster.Run(t, "service", "python3", []string{
		script, "--port", fmt.Sprint(port), "--db", filepath.Join(dir, "seats.db"), "--secret-file", s.secretFile, "--capacity", "2000",
	})
	cluster.Eventually(t, cluster.Patience, "the service answers", func() bool { _, err := s.flight("none"); return err == nil })
	return s
}

// flight returns the service's seat counts for a flight, by state.
func (s service) flight(name string) (map[string]int, error) {
	client := http.Client{Timeout: cluster.Patience}
	resp, err := client.Get(s.url + "/flights/" + name)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	var seats map[string]int
	return seats, json.NewDecoder(resp.Body).Decode(&seats)
}

// fixture is a cluster with the KV participant "payments" and the TCC participant "seats".
type fixture struct {
	*cluster.Cluster
	service service
	proxy   *proxy
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	f := &fixture{service: startService(t)}
	f.proxy = newProxy(t, f.service.url)
	f.Cluster = cluster.Start(t, local.Config{
		Participants: []string{"payments", "seats"}, ParticipantArgs: []string{"--forget-every", "500ms"},
		Databases: map[string]local.Database{"seats": {Kind: "http", Args: []string{
			"--url", f.proxy.server.URL + "/booking", "--data-dir", t.TempDir(), "--secret-file", f.service.secretFile,
		}}},
	})
	f.Reachable(2)
	return f
}

// forTest returns the fixture for a subtest.
func (f *fixture) forTest(t *testing.T) *fixture { return &fixture{f.For(t), f.service, f.proxy} }

func seats(flight string, n int) *pb.Branch {
	return &pb.Branch{Participant: "seats", Payload: fmt.Appendf(nil, `{"flight": %q, "seats": %d}`, flight, n)}
}

// book reserves n seats and charges 10 to account, whose balance must not fall below low.
func (f *fixture) book(id, flight string, n int, account string, low int) (*pb.TransactionResponse, error) {
	pay := cluster.Branch("payments", fmt.Sprintf(`{"op":"add","key":%q,"delta":-10,"min":%d}`, account, low))
	return f.Client.Submit(cluster.Within(f.T, cluster.Patience), &pb.SubmitRequest{
		Id: &id, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(30 * time.Second), Branches: []*pb.Branch{seats(flight, n), pay},
	})
}

// wantBooked waits until the flight has the confirmed seats and no reserved ones, and checks the payment.
func (f *fixture) wantBooked(flight, account string, confirmed int) {
	f.T.Helper()
	cluster.Eventually(f.T, cluster.Patience, fmt.Sprintf("flight %s has %d seats confirmed and none reserved", flight, confirmed), func() bool {
		seats, err := f.service.flight(flight)
		return err == nil && seats["reserved"] == 0 && seats["confirmed"] == confirmed
	})
	want := ""
	if confirmed > 0 {
		want = fmt.Sprint(-10 * confirmed)
	}
	// Scan does not wait for a commit that is decided but not yet applied.
	cluster.Eventually(f.T, cluster.Patience, fmt.Sprintf("%s has %q", account, want), func() bool {
		return f.Scan("payments", account)[account] == want
	})
}
