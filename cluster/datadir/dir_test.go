package datadir

import (
	"encoding/json"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"
)

// FuzzDataDir opens a directory with arbitrary node.json and peers.json. Open must either fail with an error
// that names the path, or read both files completely and be able to write them back.
func FuzzDataDir(f *testing.F) {
	const (
		node  = `{"format":1,"id":"n1","incarnation":"i1","cluster_id":"c1","bootstrapped":true,"starts":{"count":3,"ids":["a","b"]}}`
		peers = `{"format":1,"peers":{"n2":{"incarnation":"i2","start":3,"start_id":"x"},"n3":{"incarnation":"i3","start":1,"start_id":"y"}}}`
	)
	f.Add([]byte(node), []byte(peers))
	f.Add([]byte(node), []byte(nil))
	for _, invalid := range []string{
		``, `null`, `{}`, `[]`, `{"format":1}`, `{"format":2}`, `{"format":1,"id":"n1"}`, node[:40], strings.Replace(node, `"count":3`, `"count":1`, 1),
		node + node, node + `}`, node + "\x00", strings.Replace(node, "bootstrapped", "bootstrapped2", 1),
	} {
		f.Add([]byte(invalid), []byte(peers))
	}
	for _, invalid := range []string{
		`null`, `{}`, `[]`, `{"format":1}`, `{"format":2,"peers":{}}`, `{"peers":{"n2":{"incarnation":"i2"}}}`, `{"format":1,"peers":null}`,
		`{"format":1,"peers":{"n2":{"incarnation":""}}}`, `{"format":1,"peers":{"n2":null}}`, peers[:20], peers + peers, peers + "x",
	} {
		f.Add([]byte(node), []byte(invalid))
	}
	f.Fuzz(func(t *testing.T, node, peers []byte) {
		dir := t.TempDir()
		files := map[string][]byte{NodeFile: node, PeersFile: peers}
		for name, content := range files {
			if name == PeersFile && len(content) == 0 {
				continue // no handshake yet
			}
			if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		d, err := Open(dir, "n1")
		if err != nil {
			if !strings.Contains(err.Error(), dir) {
				t.Errorf("the error does not name the path: %v", err)
			}
			for name, content := range files {
				if got, _ := os.ReadFile(filepath.Join(dir, name)); string(got) != string(content) {
					t.Errorf("a failed Open changed %s: %q", name, got)
				}
			}
			return
		}
		t.Cleanup(func() { _ = d.Close() })
		for name, content := range files {
			if len(content) > 0 && !json.Valid(content) {
				t.Errorf("invalid JSON in %s was accepted: %q", name, content)
			}
		}
		var decoded map[string]any
		if len(peers) > 0 && (json.Unmarshal(peers, &decoded) != nil || len(d.peers) == 0) {
			t.Errorf("%q was accepted although it has no peers", peers)
		}
		for id := range d.peers {
			if d.Peer(id).Incarnation == "" {
				t.Errorf("%q: peer %q has no incarnation", peers, id)
			}
		}
		checkRoundTrip(t, d)
	})
}

// checkRoundTrip writes d's records and checks that they load unchanged.
func checkRoundTrip(t *testing.T, d *Dir) {
	t.Helper()
	if err := writeJSON(d.File(NodeFile), d.identity); err != nil {
		t.Fatal(err)
	}
	if len(d.peers) > 0 {
		if err := writeJSON(d.File(PeersFile), peersRecord{Format: dataFormat, Peers: d.peers}); err != nil {
			t.Fatal(err)
		}
	}
	reloaded := &Dir{path: d.path}
	if err := reloaded.load("n1"); err != nil || !reflect.DeepEqual(reloaded.identity, d.identity) || !reflect.DeepEqual(reloaded.peers, d.peers) {
		t.Errorf("%+v %v was reloaded as %+v %v, %v", d.identity, d.peers, reloaded.identity, reloaded.peers, err)
	}
}

func TestStartsContains(t *testing.T) {
	s := Starts{Count: 7, IDs: []string{"e", "f", "g"}} // starts 5, 6 and 7
	for _, tc := range []struct {
		number uint64
		id     string
		want   bool
	}{
		{7, "g", true}, {7, "x", false}, {6, "f", true}, {5, "x", false}, {8, "h", false},
		{4, "anything", true}, {1, "anything", true}, // pruned
	} {
		if got := s.Contains(tc.number, tc.id); got != tc.want {
			t.Errorf("Contains(%d, %q) = %v, want %v", tc.number, tc.id, got, tc.want)
		}
	}
}

// The status of a node, its alerts and its state machine all use the identity, so a hung write must not block them.
func TestHungWriteBlocksNoReader(t *testing.T) {
	d, err := Open(t.TempDir(), "n1")
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()

	writing := make(chan struct{})
	d.save = func(string, any) error {
		close(writing)
		<-t.Context().Done()
		return nil
	}
	go d.UpdatePeer("n2", func(Peer) Peer { return Peer{Incarnation: "new"} })
	<-writing

	read := make(chan Peer, 1)
	go func() {
		_ = d.SetClusterID(d.Identity().ClusterID) // as the state machine does; it changes nothing
		read <- d.Peer("n2")
	}()
	select {
	case peer := <-read:
		if peer != (Peer{}) {
			t.Errorf("%+v is visible before it is durable", peer)
		}
	case <-time.After(10 * time.Second):
		t.Error("the readers wait for the disk")
	}
}

// Each of these would weaken the checks by which peers detect a wiped or restored node.
func TestDamagedRecordsAreRefused(t *testing.T) {
	const (
		node  = `{"format":1,"id":"n1","incarnation":"i1","bootstrapped":true,"starts":{"count":3,"ids":["a","b"]}}`
		peers = `{"format":1,"peers":{"n2":{"incarnation":"i2","start":3,"start_id":"x"}}}`
	)
	for _, tc := range []struct{ file, old, new, want string }{
		{NodeFile, `"format":1`, `"format":2`, "has format 2"},
		{NodeFile, `"i1"`, `""`, "no incarnation"},
		{NodeFile, `"count":3`, `"count":1`, "start history"},
		{NodeFile, `["a","b"]`, `[]`, "start history"},
		{NodeFile, `3,"ids":[`, `999,"ids":[` + strings.Repeat(`"a",`, MaxStarts), "start history"},
		{NodeFile, `bootstrapped`, `bootstrappee`, "unknown field"},
		{NodeFile, `]}}`, `]}}}`, "unexpected data"},
		{PeersFile, `"format":1`, `"format":2`, "has format 2"},
		{PeersFile, `"i2"`, `""`, "no incarnation for peer"},
		{PeersFile, `"start":3`, `"start":"3"`, "is damaged"},
		{PeersFile, peers, `{"format":1}`, "no peers"},
	} {
		dir := t.TempDir()
		files := map[string]string{NodeFile: node, PeersFile: peers}
		files[tc.file] = strings.Replace(files[tc.file], tc.old, tc.new, 1)
		for name, content := range files {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := Open(dir, "n1"); err == nil || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%s with %.40s: %v, want %q", tc.file, tc.new, err, tc.want)
		}
	}
}

// A new identity beside old data would hide that the node has lost its history.
func TestDataWithoutAnIdentityAreRefused(t *testing.T) {
	for _, name := range []string{LogFile, SnapshotsDir, PeersFile} {
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, name), nil, 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := Open(dir, "n1"); err == nil || !strings.Contains(err.Error(), "has "+name+" but no "+NodeFile) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, err := Open(t.TempDir(), ""); err == nil {
		t.Error("an offline command has created a node without an id")
	}
}

func TestReplaceFileReportsAFailedRename(t *testing.T) {
	if err := ReplaceFile(t.TempDir(), nil); err == nil {
		t.Error("a directory was replaced")
	}
}

// A node that keeps restarting while a peer is down must still have a history that its peers accept.
func TestStartsStayValid(t *testing.T) {
	var s Starts
	for range MaxStarts + 1 {
		s = s.Next()
	}
	if !s.Valid() {
		t.Errorf("%d starts with %d ids are not valid", s.Count, len(s.IDs))
	}
}
