package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// TestNodesRestored restores all nodes, but no participant, from older backups under load. If one participant
// has committed a transaction, every other one must have committed it or still hold it prepared.
func TestNodesRestored(t *testing.T) {
	for _, seed := range listSeeds() {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			simulate(t, seed, defaultProfile(), (*simulation).restoreUnderLoad)
		})
	}
}

func (sim *simulation) restoreUnderLoad() error {
	l, stopLoad, err := sim.startLoad()
	defer stopLoad()
	if err != nil {
		return err
	}
	random := rand.New(rand.NewPCG(sim.draw(), 8))
	sleepRandom := func(least, spread time.Duration) {
		time.Sleep(least + time.Duration(random.Int64N(int64(spread)))) // paces the faults, in virtual time
	}
	copies := filepath.Join(sim.dir, "copies")
	sleepRandom(10*time.Second, 20*time.Second)
	sim.copyNodes(sim.dir, copies)
	sleepRandom(10*time.Second, 20*time.Second)
	down := sim.processes[sim.participantHosts[random.IntN(len(sim.participantHosts))]]
	down.crash(true) // leaves prepared branches
	sleepRandom(0, 3*time.Second)
	sim.copyNodes(copies, sim.dir)
	sim.check(down.start())
	sleepRandom(10*time.Second, 20*time.Second)
	stopLoad()
	sim.mustPoll(time.Minute, "a new generation", func() bool {
		g := uint32(0)
		if host := sim.leader(); host != "" {
			sim.processes[host].view(func(m *fsm.Machine) { g = m.Generation() })
		}
		return g == 2
	})
	sim.mustPoll(time.Minute, "only branches of the older generation are held", func() bool {
		for _, host := range sim.participantHosts {
			for _, a := range sim.processes[host].heldAttempts() {
				if a.Generation != 1 {
					return false
				}
			}
		}
		return true
	})
	return l.auditRestored()
}

// copyNodes stops all nodes, copies their data directories, and starts them again.
func (sim *simulation) copyNodes(from, to string) {
	for _, host := range sim.nodeHosts {
		sim.processes[host].crash(false)
	}
	for _, host := range sim.nodeHosts {
		sim.check(os.RemoveAll(filepath.Join(to, host)))
		sim.check(os.CopyFS(filepath.Join(to, host), os.DirFS(filepath.Join(from, host))))
	}
	for _, host := range sim.nodeHosts {
		sim.check(sim.processes[host].start())
	}
}

// heldAttempts returns the attempts of a participant's prepared branches by transaction id.
func (p *process) heldAttempts() map[string]fsm.Attempt {
	held, err := p.store.kv.Held(context.Background())
	p.sim.check(err)
	attempts := map[string]fsm.Attempt{}
	for _, h := range held {
		attempts[h.ID] = h.Attempt
	}
	return attempts
}

func (l *load) auditRestored() error {
	kept := 0
	for _, t := range l.txns {
		var committed, missing []string
		for _, host := range t.participants {
			p := l.sim.processes[host]
			r, err := p.store.kv.Read(context.Background(), &pb.ReadRequest{Keys: []string{t.mark()}, Stale: true})
			if err != nil {
				return err
			}
			held, none := p.heldAttempts(), fsm.Attempt{}
			switch value := string(r.GetItems()[0].GetValueJson()); {
			case value == "1":
				committed = append(committed, host)
			case value != "":
				l.sim.fail("%s was executed %s times at %s", t.id, value, host)
			case held[t.id] != none || held[fmt.Sprintf("t-%d", t.n)] != none:
				kept++
			default:
				missing = append(missing, host)
			}
		}
		if len(committed) > 0 && len(missing) > 0 {
			l.sim.fail("%s is committed at %v and rolled back at %v", t.id, committed, missing)
		}
	}
	l.sim.trace("##", "%d transactions, %d branches are kept", len(l.txns), kept)
	return nil
}
