//go:build soak

package databases

import (
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// startSlowly is a test in which a link is slow from the start. Then another leader must store its term through it.
func startSlowly(connectTime, roundTrip time.Duration) func(*testing.T, string) {
	return func(t *testing.T, kind string) {
		s := planSlowSystem(t, kind, slowConfig{nodes: 3, databases: 1})
		s.link.connectTime.Store(int64(connectTime))
		s.link.roundTrip.Store(int64(roundTrip))
		s.StartAll()
		s.awaitCommits()

		s.Kill(s.MustLead().Process)
		s.awaitCommits()
	}
}

func TestSlowServerRestarts(t *testing.T) {
	testgroup.Slow(t)
	sideBySide(t, map[string]func(*testing.T, string){
		"connections take 4 s": slowDown(3, 4*time.Second, 0),
		"200 ms of round trip": slowDown(3, 0, 200*time.Millisecond),
	})
}

func TestSlowServerFromTheStart(t *testing.T) {
	testgroup.Slow(t)
	sideBySide(t, map[string]func(*testing.T, string){
		"connections take 4 s": startSlowly(4*time.Second, 0),
		"connections take 8 s": startSlowly(8*time.Second, 0), // longer than the first limit of an attempt
		"200 ms of round trip": startSlowly(0, 200*time.Millisecond),
	})
}

// standStill stops the server for 30 s.
func (s *slowSystem) standStill() {
	must(s.T, s.server.Pause())
	time.Sleep(30 * time.Second) // paces the fault
	must(s.T, s.server.Resume())
}

// starve lets the server run for a hundredth of the time, for d.
func (s *slowSystem) starve(d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(2 * time.Millisecond) {
		pids := s.server.Processes()
		signal := func(sig syscall.Signal) {
			for _, pid := range pids {
				_ = syscall.Kill(pid, sig) // it may have exited
			}
		}
		signal(syscall.SIGSTOP)
		time.Sleep(200 * time.Millisecond)
		signal(syscall.SIGCONT)
	}
}

func TestSlowServerStandsStill(t *testing.T) {
	testgroup.Slow(t)
	sideBySide(t, map[string]func(*testing.T, string){
		"under load": func(t *testing.T, kind string) {
			s := planSlowSystem(t, kind, slowConfig{nodes: 3, databases: 1, direct: true})
			s.StartAll()
			s.awaitCommits()

			go func() {
				for t.Context().Err() == nil {
					req, _ := s.submitted(t.Context(), time.Now().Format("load-150405.000000"))
					_, _ = s.Client.Submit(t.Context(), req) // it fails while the server stands still
					time.Sleep(100 * time.Millisecond)
				}
			}()
			s.standStill()
			s.awaitCommits()
		},

		// The polls of idle databases must not pile up. In MariaDB and MySQL, each looks at all sessions.
		"and starves with many sessions": func(t *testing.T, kind string) {
			s := planSlowSystem(t, kind, slowConfig{nodes: 1, databases: 7, direct: true})
			s.StartAll()
			s.awaitCommits()
			for range 100 {
				conn, err := s.app.Conn(within(t))
				must(t, err)
				defer conn.Close()
			}

			s.standStill()
			s.starve(90 * time.Second)
			s.awaitCommits()
		},
	})
}

// A server dies without closing a connection, and all limits grow for 40 s. Then its address leads to another instance,
// and the old connections stay silent. The log has the times, which the grown limits must not raise.
func TestSlowServerIsDead(t *testing.T) {
	testgroup.Slow(t)
	sideBySide(t, map[string]func(*testing.T, string){
		"after 40 s": func(t *testing.T, kind string) {
			s := planSlowSystem(t, kind, slowConfig{nodes: 3, databases: 1})
			s.StartAll()
			s.awaitCommits()

			start := time.Now()
			s.link.state.Store(linkBlackHole)
			eventually.True(t, "the leader knows that no agent reaches the database", func() bool {
				list, err := s.Client.ListParticipants(within(t))
				healthy := func(e *pb.EndpointState) bool { return e.GetProblem() == "" }
				return err == nil && !slices.ContainsFunc(list[0].GetEndpointStates(), healthy)
			})
			t.Logf("noticed after %s", time.Since(start).Round(time.Second/10))

			must(t, s.server.Kill())
			must(t, s.server.Restart(within(t)))
			time.Sleep(40*time.Second - time.Since(start)) // paces the fault
			s.link.moves.Add(1)
			s.link.state.Store(linkUp)
			s.awaitCommits()
		},
	})
}
