// Package tcc runs transactions that mix a KV branch with one of a service over
// HTTP, all as processes of their own: a cluster, a KV participant, the agent
// (concordat participant http) and the service of docs/examples/http. A gate
// between agent and service can stop a call on its way there or back, so that
// either may be killed in every window; the service's own ledger is the judge.
package tcc

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
	"github.com/concordat-tx/concordat/test/dbserver"
	"github.com/concordat-tx/concordat/test/debian"
)

// example is the service.
const example = "../../docs/examples/http/seats.py"

func TestMain(m *testing.M) {
	os.Exit(cluster.Main(m, func(dir string) error { return errors.Join(debian.Need("python3", "python3"), cluster.Build()(dir)) }))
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
	port, err2 := dbserver.FreePort()
	err3 := os.WriteFile(s.secretFile, []byte("only agent and service know it\n"), 0o600)
	if err := errors.Join(err1, err2, err3); err != nil {
		t.Fatal(err)
	}
	s.url = fmt.Sprintf("http://127.0.0.1:%d", port)
	s.Process = cluster.Run(t, "service", "python3", []string{
		script, "--port", fmt.Sprint(port), "--db", filepath.Join(dir, "seats.db"), "--secret-file", s.secretFile,
	})
	cluster.Eventually(t, cluster.Patience, "the service answers", func() bool { _, err := s.flight("none"); return err == nil })
	return s
}

// flight is the service's ledger of a flight: seats by state.
func (s service) flight(name string) (map[string]int, error) {
	client := http.Client{Timeout: 5 * time.Second}
	resp, err := client.Get(s.url + "/flights/" + name)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	var seats map[string]int
	return seats, json.NewDecoder(resp.Body).Decode(&seats)
}

// world is a cluster with the KV participant "payments" and, behind an agent
// and a gate, the service "seats".
type world struct {
	*cluster.Cluster
	service service
	gate    *gate
}

func newWorld(t *testing.T) *world {
	t.Helper()
	w := &world{service: startService(t)}
	w.gate = newGate(t, w.service.url)
	w.Cluster = cluster.Start(t, local.Config{
		Participants: []string{"payments", "seats"}, ParticipantArgs: []string{"--forget-every", "500ms"},
		Databases: map[string]local.Database{"seats": {Kind: "http", Args: []string{
			"--url", w.gate.server.URL + "/booking", "--data-dir", t.TempDir(), "--secret-file", w.service.secretFile,
		}}},
	})
	w.Reachable(2)
	return w
}

// in is the world for a part of the test.
func (w *world) in(t *testing.T) *world { return &world{w.For(t), w.service, w.gate} }

func seats(flight string, n int) *pb.Branch {
	return &pb.Branch{Participant: "seats", Payload: fmt.Appendf(nil, `{"flight": %q, "seats": %d}`, flight, n)}
}

// book is one transaction over both: seats of a flight for 10 of an account,
// which must stay at low or above.
func (w *world) book(id, flight string, n int, account string, low int) (*pb.TransactionResponse, error) {
	pay := cluster.Branch("payments", fmt.Sprintf(`{"op":"add","key":%q,"delta":-10,"min":%d}`, account, low))
	return w.Client.Submit(cluster.Within(w.T, cluster.Patience), &pb.SubmitRequest{
		Id: &id, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(5 * time.Second), Branches: []*pb.Branch{seats(flight, n), pay},
	})
}

// ends demands that the flight comes to so many confirmed seats and none that
// are reserved, and that the account has paid 10 for each.
func (w *world) ends(flight, account string, confirmed int) {
	w.T.Helper()
	cluster.Eventually(w.T, cluster.Patience, fmt.Sprintf("flight %s has %d seats confirmed and none reserved", flight, confirmed), func() bool {
		seats, err := w.service.flight(flight)
		return err == nil && seats["reserved"] == 0 && seats["confirmed"] == confirmed
	})
	want := ""
	if confirmed > 0 {
		want = fmt.Sprint(-10 * confirmed)
	}
	if paid := w.Scan("payments", account)[account]; paid != want {
		w.T.Errorf("%s has %q after %d seats", account, paid, confirmed)
	}
}
