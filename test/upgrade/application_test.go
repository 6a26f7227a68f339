package upgrade

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// applicationSource is the program that makes the transfers.
const applicationSource = root + "/test/databases/transfers/main.go"

// transfer returns a process of the application that has not started. It logs in as one of each database's users.
func (in *installation) transfer(application, kind, name string, databases []*database, store string, user int, flags ...string) *localcluster.Process {
	args := append(flags, kind, "shop-"+name, store)
	for _, d := range databases {
		args = append(args, d.participant+"="+d.driver+"="+d.dsn(d.users[user]))
	}
	var urls []string
	for _, n := range in.Nodes {
		urls = append(urls, in.URL(n))
	}

	p := localcluster.NewProcess(name, application, in.Dir, args, []string{
		"CONCORDAT_HTTP_NODES=" + strings.Join(urls, ","), "CONCORDAT_TOKEN=" + in.token,
		"CONCORDAT_CREDENTIALS=", "CONCORDAT_CA=" + filepath.Join(string(in.Credentials), "ca.pem"),
	})
	in.t.Cleanup(func() {
		_ = p.Kill() // it has usually exited
		if in.t.Failed() {
			in.t.Logf("---- %s ----\n%s", name, p.Tail(500))
		}
	})
	return p
}

func (in *installation) startApplication(application, kind string, user int) {
	p := in.transfer(application, kind, fmt.Sprint("load", in.started), in.busy, busyStore, user)
	in.started++
	in.Restart(p)
	in.applications = append(in.applications, p)
}

// committed returns the transfers that a process of the application has reported.
func committed(t *testing.T, p *localcluster.Process) (ids []string) {
	log, err := os.ReadFile(p.Log)
	must(t, err)
	for line := range strings.Lines(string(log)) {
		if id, ok := strings.CutPrefix(line, "committed "); ok {
			ids = append(ids, strings.TrimSpace(id))
		}
	}
	return ids
}

// awaitCommits waits until every application has made several more transfers.
func (in *installation) awaitCommits() {
	for _, p := range in.applications {
		want := len(committed(in.t, p)) + 5
		eventually.True(in.t, p.Name+" commits", func() bool {
			must(in.t, p.Crashed())
			return len(committed(in.t, p)) >= want
		})
	}
}

// stopApplications stops the first few, and returns all their transfers.
func (in *installation) stopApplications(count int) (ids []string) {
	stopped := in.applications[:count]
	in.applications = in.applications[count:]
	for _, p := range stopped {
		must(in.t, p.Crashed())
		must(in.t, p.Stop(cluster.Patience))
		ids = append(ids, committed(in.t, p)...)
	}
	in.t.Logf("the applications have made %d transfers", len(ids))
	return ids
}

// wantLedgers waits until the participants have exactly these transfers, and no prepared branch.
func (in *installation) wantLedgers(databases []*database, store string, ids []string) {
	slices.Sort(ids)
	eventually.NoError(in.t, func() error {
		found := map[string][]string{store: slices.Sorted(maps.Keys(in.Scan(store, "shop-")))}
		for _, d := range databases {
			found[d.participant] = d.ledger(in.t)
		}
		for participant, got := range found {
			if !slices.Equal(got, ids) {
				return fmt.Errorf("%s has the transfers %v, but these have committed: %v", participant, got, ids)
			}
		}
		return nil
	})

	for _, d := range databases {
		eventually.True(in.t, d.participant+" has no prepared branch", func() bool {
			list, err := in.Client.ListPrepared(in.t.Context(), d.participant)
			return err == nil && len(list) == 0
		})
	}
}
