package mysql

// InnoDB names the transactions in a wait, and this file finds their runs. An open branch shows its run in user-level
// locks. A prepared one has no session, so the agent waits for its marker, and sees which transaction blocks that wait.

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// tagBytes is the length of the tag that the block take_tag_locks of package myschema describes.
const tagBytes = 10

// readBranches returns what the locks of the sessions say about their open branches. It omits the other sessions.
func (m *manager) readBranches(ctx context.Context, sessions []uint64) (map[uint64]sqldb.Session, error) {
	branches := map[uint64]sqldb.Session{}
	if len(sessions) == 0 {
		return branches, nil
	}

	// A lock counts only if the session that it names holds it.
	var id uint64
	var tag string
	tags := map[string]uint64{}
	err := each(ctx, m.control, m.server.selectWithin(ctx, "id, GROUP_CONCAT(high.digit, low.digit ORDER BY place SEPARATOR '')"+
		" FROM "+sqlTable("id", sessions)+" AS sessions, "+sqlTable("place", strings.Split("0123456789", ""))+" AS places, "+sqlHexDigits+" AS high, "+sqlHexDigits+" AS low"+
		" WHERE IS_USED_LOCK(CONCAT('concordat:', id, ':', place, high.digit, low.digit)) = id GROUP BY id"), []any{&id, &tag}, func() error {
		if len(tag) == 2*tagBytes {
			tags[fmt.Sprintf("concordat:%d:%s:%d", id, tag, crc32.ChecksumIEEE([]byte(m.server.Database+"/"+m.options.Name)))] = id
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	holders, err := m.holdersOf(ctx, slices.Collect(maps.Keys(tags)))
	for lock, id := range tags {
		tag := strings.Split(lock, ":")[2]
		key, _ := strconv.ParseUint(tag[:12], 16, 64)
		bits, _ := strconv.ParseUint(tag[12:], 16, 32)
		branches[id] = sqldb.Session{Kind: pb.Session_OPEN, RunKey: key, Tag: sqldb.ParseWaitTag(uint32(bits)), IsOwn: holders[lock] == id, Handle: lock}
	}
	return branches, err
}

// probeTime returns how long a probe must wait to outlast the next list of transactions, given the time since the previous
// one. On a busy machine, an agent misses some moments, and gets a stale list at others.
func probeTime(sinceList time.Duration) time.Duration {
	if sinceList > time.Second { // nothing has waited meanwhile
		sinceList = 0
	}
	return max(sinceList, listEvery) + 45*time.Millisecond
}

// probes finds the runs of prepared branches. The lock of waitReader guards it.
type probes struct {
	slots   chan struct{}        // a semaphore for the connections
	sent    map[string]string    // the markers of the last round's probes, by the comments of their statements
	markers map[string]time.Time // the uncommitted markers, and when each was first seen or last probed
	found   map[string]string    // the markers of prepared transactions, by InnoDB's id
	listed  time.Time            // when the last fresh list was made
}

// runKeyOf returns the receipt.RunKey of a marker, or 0.
func runKeyOf(marker string) uint64 {
	if b, ok := receipt.ParseBranch(marker); ok {
		return receipt.RunKey(b.ID + ":" + b.Run)
	}
	return 0
}

// uncommittedMarkers returns those of all the database's participants.
func (m *manager) uncommittedMarkers(ctx context.Context) (map[string]bool, error) {
	if m.markerScans.isSuspended() {
		return nil, nil
	}
	rows, err := m.readUncommittedRows(ctx, "concordat_marker", "TRUE")
	if errorNumber(err) == errLockTimeout || rows.fasterRead >= slowRead {
		m.markerScans.resume.Store(new(time.Now().Add(scanBreak)))
		return nil, nil
	}
	return rows.branches, err
}

// sendProbes waits in the background, until the deadline, for the unknown markers whose turn it is.
func (m *manager) sendProbes(markers map[string]bool, deadline time.Time) {
	p := &m.waits.probes
	if p.slots == nil {
		p.slots = make(chan struct{}, max(1, m.sizes.control/4))
	}

	unknown := map[string]time.Time{}
	for marker := range markers {
		if unknown[marker] = p.markers[marker]; unknown[marker].IsZero() {
			unknown[marker] = time.Now()
		}
	}
	for _, marker := range p.found {
		delete(unknown, marker)
	}
	p.markers = unknown

	next := slices.SortedFunc(maps.Keys(unknown), func(a, b string) int { return unknown[a].Compare(unknown[b]) })
	for _, marker := range next[:min(len(next), cap(p.slots))] {
		comment := newComment()
		p.sent[comment] = marker
		p.markers[marker] = time.Now()
		go m.probe(p.slots, comment, marker, deadline)
	}
}

func (m *manager) probe(slots chan struct{}, comment, marker string, deadline time.Time) {
	ctx, cancel := context.WithDeadline(m.sockets.Context(), deadline)
	defer cancel()
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-ctx.Done():
		return
	}

	// The server ends the statement, so that the connection survives. Its result does not matter.
	query := m.server.selectWithin(ctx, fmt.Sprintf("%s 1 FROM concordat_marker WHERE branch = X'%x' FOR UPDATE", comment, marker))
	if time.Until(deadline) > 5*time.Millisecond {
		within, cancel := context.WithDeadline(m.sockets.Context(), deadline.Add(time.Second))
		defer cancel()
		_ = execOn(within, m.control, query)
	}
}

// advance forgets the transactions that have ended, and takes the results of the last probes. It returns the time since
// the previous list.
func (r *waitReader) advance(g *graph) (sinceList time.Duration) {
	if g.isBlind { // it does not show which have ended
		return 0
	}
	sinceList, r.probes.listed = g.listed.Sub(r.probes.listed), g.listed

	known := map[string]sqldb.Session{}
	found := map[string]string{}
	for _, t := range g.transactions {
		if b, ok := r.branches[t.key()]; ok {
			known[t.key()] = b
		}
		if marker, ok := r.probes.found[t.id]; ok && t.session == 0 {
			found[t.id] = marker
		}
	}
	for comment, marker := range r.probes.sent {
		if id := g.probed[comment]; id != "" {
			found[id] = marker
		}
	}
	r.branches, r.probes.found, r.probes.sent = known, found, map[string]string{}
	return sinceList
}

// identifyBranches fills in the branches among the sessions, as far as they are known, and asks for the others.
func (m *manager) identifyBranches(ctx context.Context, g *graph, processes map[uint64]process) error {
	sinceList := m.waits.advance(g)
	known, found := m.waits.branches, m.waits.probes.found

	// Only the chains that begin at this database's branches matter. The longest waits come first.
	var chain []*sqldb.Session
	for session, p := range processes {
		if s := g.sessions[strconv.FormatUint(session, 10)]; p.isBranch && s != nil && s.Wait != nil {
			chain = append(chain, s)
		}
	}
	slices.SortFunc(chain, func(a, b *sqldb.Session) int { return cmp.Compare(b.Wait.Duration, a.Wait.Duration) })

	var unknown []uint64
	needsProbe, isBlind := false, false
	seen := map[string]bool{}
	var visit func(s *sqldb.Session, isUrgent bool)
	visit = func(s *sqldb.Session, isUrgent bool) {
		if seen[s.ID] {
			return
		}
		seen[s.ID] = true

		t, isListed := g.transactions[s.ID]
		if b, ok := known[t.key()]; ok {
			describe(s, b)
		} else if s.Kind == pb.Session_PREPARED {
			s.RunKey = runKeyOf(found[t.id])
			needsProbe = needsProbe || found[t.id] == ""
		} else if isListed && (isUrgent || len(unknown) < newBranchesPerRound) {
			unknown = append(unknown, t.session)
		}
		if processes[t.session].isBranch && s.Kind == pb.Session_ORDINARY { // it is a submitted one, has no tag, or is not read yet
			s.Kind = pb.Session_OPEN
		}

		if s.Wait != nil {
			isBlind = isBlind || s.Wait.IsBlind && isUrgent
			for _, id := range slices.Concat(s.Wait.Holders, s.Wait.Ahead) {
				visit(g.sessions[id], isUrgent)
			}
		}
	}
	for _, s := range chain {
		visit(s, s.Wait.Duration > 0)
	}

	var markers map[string]bool
	var err error
	if needsProbe || isBlind {
		if markers, err = m.uncommittedMarkers(ctx); err != nil {
			return err
		}
	}
	if needsProbe {
		m.sendProbes(markers, g.listed.Add(probeTime(sinceList)))
	}

	if err := m.addUnknown(ctx, g, unknown); err != nil || !isBlind {
		return err
	}

	for marker := range markers {
		g.add("prepared " + marker).RunKey = runKeyOf(marker)
	}
	return m.addBranches(ctx, g, processes)
}

// addUnknown reads the branches of sessions in g for the first time.
func (m *manager) addUnknown(ctx context.Context, g *graph, sessions []uint64) error {
	branches, err := m.readBranches(ctx, sessions)
	var now map[uint64]monitored
	if err == nil && len(branches) > 0 {
		now, err = m.readMonitor(ctx)
	}
	if err != nil {
		return err
	}

	for _, session := range sessions {
		t := g.transactions[strconv.FormatUint(session, 10)]
		m.waits.branches[t.key()] = branches[session]
		if now[session].id == t.id {
			describe(g.sessions[t.name()], branches[session])
		}
	}
	return nil
}

func describe(s *sqldb.Session, branch sqldb.Session) {
	if branch.Kind == pb.Session_OPEN {
		s.Kind, s.RunKey, s.Tag, s.IsOwn, s.Handle = branch.Kind, branch.RunKey, branch.Tag, branch.IsOwn, branch.Handle
	}
}

// addBranches adds all open branches of the database to g.
func (m *manager) addBranches(ctx context.Context, g *graph, processes map[uint64]process) error {
	r := &m.waits
	var sessions []uint64
	for session, p := range processes {
		if p.isBranch {
			sessions = append(sessions, session)
		}
	}

	// A branch that still holds the last of its locks need not be read again.
	var locks []string
	for _, b := range r.open {
		locks = append(locks, b.Handle)
	}
	holders, err := m.holdersOf(ctx, locks)
	if err != nil {
		return err
	}
	maps.DeleteFunc(r.open, func(session uint64, b sqldb.Session) bool { return holders[b.Handle] != session })

	open, err := m.readBranches(ctx, slices.DeleteFunc(slices.Clone(sessions), func(session uint64) bool { return r.open[session].IsOwn }))
	if err != nil {
		return err
	}
	maps.Copy(open, r.open)
	r.open = open

	for _, session := range sessions {
		s := g.add(strconv.FormatUint(session, 10))
		s.Kind = pb.Session_OPEN
		describe(s, open[session])
	}
	return nil
}
