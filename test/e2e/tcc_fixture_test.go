package e2e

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

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const tccExample = root + "/docs/examples/http/seats.py"

// tccService is the example as a process.
type tccService struct {
	*localcluster.Process
	url, secretFile string
}

func startTCCService(t *testing.T) tccService {
	t.Helper()
	skip.IfMissing(t, skip.NeedsProgram("python3", "python3"))
	dir := t.TempDir()
	s := tccService{secretFile: filepath.Join(dir, "secret")}
	script, err1 := filepath.Abs(tccExample)
	port, reservation, err2 := localcluster.ReservePort()
	err3 := os.WriteFile(s.secretFile, []byte("only agent and service know it\n"), 0o600)
	if err := errors.Join(err1, err2, err3); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = reservation.Close() })
	s.url = fmt.Sprintf("http://127.0.0.1:%d", port)
	s.Process = cluster.Run(t, "service", "python3", []string{
		script, "--port", fmt.Sprint(port), "--db", filepath.Join(dir, "seats.db"), "--secret-file", s.secretFile, "--capacity", "2000",
	})
	eventually.True(t, "the service answers", func() bool { _, err := s.flight("none"); return err == nil })
	return s
}

// flight returns the service's seat counts for a flight, by state.
func (s tccService) flight(name string) (map[string]int, error) {
	client := http.Client{Timeout: cluster.Patience, Transport: tccTransport}
	resp, err := client.Get(s.url + "/flights/" + name)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	var seats map[string]int
	return seats, json.NewDecoder(resp.Body).Decode(&seats)
}

// tccFixture is a cluster with the KV participant "payments" and the TCC participant "seats": an agent
// (concordat agent http) in front of the example. A proxy between the two pauses calls, so that either can be killed
// at each step.
type tccFixture struct {
	*cluster.Cluster
	service tccService
	proxy   *tccProxy
}

func newTCCFixture(t *testing.T) *tccFixture {
	t.Helper()
	f := &tccFixture{service: startTCCService(t)}
	f.proxy = newTCCProxy(t, f.service.url)
	f.Cluster = cluster.Start(t, localcluster.Config{
		Participants: []string{"payments", "seats"}, ParticipantArgs: []string{"--forget-every", "500ms"},
		Databases: map[string]localcluster.Database{"seats": {Kind: "http", Args: []string{
			"--url", f.proxy.server.URL + "/booking", "--data-dir", t.TempDir(), "--secret-file", f.service.secretFile,
		}}},
	})
	f.Reachable(2)
	return f
}

// forTest returns the fixture for a subtest.
func (f *tccFixture) forTest(t *testing.T) *tccFixture {
	return &tccFixture{f.For(t), f.service, f.proxy}
}

func seats(flight string, n int) *pb.Branch {
	return &pb.Branch{Participant: "seats", Payload: fmt.Appendf(nil, `{"flight": %q, "seats": %d}`, flight, n)}
}

// book reserves n seats and charges 10 to account, whose balance must not fall below low.
func (f *tccFixture) book(id, flight string, n int, account string, low int) (*pb.TransactionResponse, error) {
	pay := cluster.Branch("payments", fmt.Sprintf(`{"op":"add","key":%q,"delta":-10,"min":%d}`, account, low))
	return f.Client.Submit(cluster.Within(f.T, cluster.Patience), &pb.SubmitRequest{
		Id: &id, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(30 * time.Second), Branches: []*pb.Branch{seats(flight, n), pay},
	})
}

// wantBooked waits until the flight has the confirmed seats and no reserved ones, and checks the payment.
func (f *tccFixture) wantBooked(flight, account string, confirmed int) {
	f.T.Helper()
	eventually.True(f.T, fmt.Sprintf("flight %s has %d seats confirmed and none reserved", flight, confirmed), func() bool {
		seats, err := f.service.flight(flight)
		return err == nil && seats["reserved"] == 0 && seats["confirmed"] == confirmed
	})
	want := ""
	if confirmed > 0 {
		want = fmt.Sprint(-10 * confirmed)
	}
	// Scan does not wait for a commit that is decided but not yet applied.
	eventually.True(f.T, fmt.Sprintf("%s has %q", account, want), func() bool {
		return f.Scan("payments", account)[account] == want
	})
}
