package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/fsm"
)

const (
	// maxMembers limits the voters and learners of a cluster.
	maxMembers = 9
	// catchUpRound is the time in which a learner must receive all committed entries to become a voter.
	catchUpRound = 500 * time.Millisecond
)

// Errors of AddLearner and RemoveMember. After any other error the change may still take effect.
var (
	// ErrChangeRefused: the change is invalid or unsafe; the error's text says why.
	ErrChangeRefused = errors.New("the membership change is refused")
	// ErrIDInUse: a voter that does not respond has the id. It can only be replaced.
	ErrIDInUse = errors.New("a member has this id")
	// ErrRemovesLeader: the removal is allowed, but another node must lead first.
	ErrRemovesLeader = errors.New("the leader cannot remove itself")
	// ErrRemovalPending: a forced removal has left the cluster without a quorum.
	ErrRemovalPending = errors.New("the removal waits for a quorum")
)

// AddLearner adds a node with an empty log and returns its Member.Joined. The leader makes it a voter once it
// has caught up. A learner with the same id is removed first, and so is a voter if replace is set, unless it
// still runs. A repeated call with the same request id, which must be random and without "@", changes nothing.
func (r *Replica) AddLearner(ctx context.Context, p Peer, request string, replace bool) (joined uint64, err error) {
	err = r.reconfigure(ctx, func(c configuration, _ uint64) error {
		switch old, ok := find(c.members, p.ID); {
		case r.isRevoked(p.ID):
			return fmt.Errorf("%w: node/%s is revoked: give the node another --id, or run 'concordat access reinstate node/%[2]s'", ErrChangeRefused, p.ID)
		case !ok:
			return nil
		case old.request == request:
			joined = old.Joined
			return nil
		case p.ID == r.cfg.NodeID || r.probe(old.memberID()):
			return fmt.Errorf("%w: node %s is running at %s: stop it first, or give the new node another --id", ErrChangeRefused, p.ID, old.Address)
		case old.Voter && !replace:
			return ErrIDInUse
		default:
			return r.remove(ctx, c, old)
		}
	})
	if err != nil || joined > 0 {
		return joined, err
	}
	err = r.reconfigure(ctx, func(c configuration, index uint64) error {
		if _, ok := find(c.members, p.ID); ok || r.isRevoked(p.ID) {
			return fmt.Errorf("another request has just added or revoked node %s", p.ID)
		}
		if len(c.members) >= maxMembers {
			return fmt.Errorf("%w: a cluster has at most %d members: remove one first", ErrChangeRefused, maxMembers)
		}
		joined = index
		return r.put(ctx, c, Member{Peer: p, Joined: joined, request: request})
	})
	return joined, err
}

// RemoveMember removes a node and revokes its identity, if it is a member that joined before the given index.
// Unless force is set, a majority of the remaining voters must respond.
func (r *Replica) RemoveMember(ctx context.Context, id string, before uint64, force bool) error {
	return r.reconfigure(ctx, func(c configuration, _ uint64) error {
		m, ok := find(c.members, id)
		if !ok || m.Joined >= before {
			return nil
		}
		voters, silent := r.probeVoters(c.members, id)
		losesQuorum := m.Voter && voters-len(silent) <= voters/2
		switch {
		case voters == 0:
			return fmt.Errorf("%w: %s is the only voter", ErrChangeRefused, id)
		case losesQuorum && !force:
			return fmt.Errorf("%w: without %s the quorum is %d of %d voters, and only %d would respond: start or remove %s first, "+
				"or stop the cluster until then with --force --reason TEXT",
				ErrChangeRefused, id, voters/2+1, voters, voters-len(silent), strings.Join(silent, ", "))
		case id == r.cfg.NodeID:
			return ErrRemovesLeader
		}
		if err := r.revoke(ctx, id); err != nil {
			return err
		}
		err := r.remove(ctx, c, m)
		if losesQuorum && errors.Is(err, raft.ErrLeadershipLost) {
			return ErrRemovalPending
		}
		if losesQuorum && err == nil { // Raft may have committed the removal with the old quorum
			if _, err := r.commitEmpty(ctx); err != nil {
				return ErrRemovalPending
			}
		}
		return err
	})
}

// revoke revokes the identity of a member. The revocation takes effect only when the member is removed, so a crash can
// neither leave a removed node with access nor lock out a current member.
func (r *Replica) revoke(ctx context.Context, node string) error {
	if r.cfg.TrustDomain == "" {
		return nil // without TLS, no operator could reinstate it
	}
	var p *fsm.Policy
	r.View(func(m *fsm.Machine) { p = m.Policy().Clone() })
	p.Revoked = append(p.Revoked, fsm.NodePrefix+node)
	result, err := r.Propose(ctx, p.Command())
	if err == nil && result.Rejection != nil {
		return fmt.Errorf("revoke node/%s: %v", node, result.Rejection)
	}
	return err
}

// probeVoters returns the number of voters other than the given node, and the ids of those that do not respond.
func (r *Replica) probeVoters(members []Member, except string) (voters int, silent []string) {
	others := slices.DeleteFunc(slices.Clone(members), func(m Member) bool { return !m.Voter || m.ID == except })
	for i, err := range r.probeEach(others) {
		if err != nil {
			silent = append(silent, others[i].ID)
		}
	}
	return len(others), silent
}

// maintainMembers runs until the replica stops. While this node leads, it promotes the learners that have caught
// up and logs the addresses of members that have moved.
func (r *Replica) maintainMembers() {
	for {
		target := r.raft.Load().CommitIndex()
		if !r.sleep(catchUpRound) {
			return
		}
		l := r.leading.Load()
		if l == nil {
			continue
		}
		for _, old := range r.members() {
			m := old
			m.Address = cmp.Or(r.trans.ReportedAddress(m.memberID()), m.Address)
			m.Voter = m.Voter || r.trans.Progress(m.memberID(), l.Term).Match >= max(target, l.Index, m.Joined)
			if m == old {
				continue
			}
			err := r.reconfigure(context.Background(), func(c configuration, _ uint64) error {
				// A learner that has stopped since it caught up would only increase the quorum size if it were promoted.
				if current, _ := find(c.members, m.ID); current != old || !old.Voter && !r.probe(m.memberID()) {
					return nil
				}
				return r.put(context.Background(), c, m)
			})
			if err != nil {
				r.cfg.Logger.Warn("cannot update a member yet", "member", m.ID, "error", err)
			}
		}
	}
}

// reconfigure commits an empty entry, then calls change with the configuration and the index of that entry. No
// other call gets the same index. One change runs at a time.
func (r *Replica) reconfigure(ctx context.Context, change func(c configuration, index uint64) error) error {
	select {
	case r.changing <- struct{}{}:
		defer func() { <-r.changing }()
	case <-ctx.Done():
		return ctx.Err()
	}
	index, err := r.commitEmpty(ctx)
	if err != nil {
		return err
	}
	c := r.committed()
	if c.index > index {
		return errors.New("the members have just changed")
	}
	return change(c, index)
}

// commitEmpty applies an entry without commands and returns its index.
func (r *Replica) commitEmpty(ctx context.Context) (uint64, error) {
	index, _, err := r.submit(ctx, fsm.EncodeEntry(0, 0, nil))
	return index, err
}

// put adds or updates a member. It fails if c is no longer the latest configuration.
func (r *Replica) put(ctx context.Context, c configuration, m Member) error {
	r.cfg.Logger.Info("adding or updating a member", "member", m.ID, "address", m.Address, "voter", m.Voter)
	add := r.raft.Load().AddNonvoter
	if m.Voter {
		add = r.raft.Load().AddVoter
	}
	return r.commitChange(ctx, func() error { return add(m.server().ID, m.server().Address, c.index, 0).Error() })
}

// remove removes a member. It fails if c is no longer the latest configuration.
func (r *Replica) remove(ctx context.Context, c configuration, m Member) error {
	r.cfg.Logger.Info("removing a member", "member", m.ID, "address", m.Address)
	return r.commitChange(ctx, func() error { return r.raft.Load().RemoveServer(m.server().ID, c.index, 0).Error() })
}

// commitChange waits for a configuration entry. That entry does not advance the applied index, so an empty one
// follows it. Otherwise the nodes of an idle cluster would appear to lag.
func (r *Replica) commitChange(ctx context.Context, wait func() error) error {
	if err := r.await(ctx, wait); err != nil {
		return err
	}
	_, _ = r.commitEmpty(ctx) // if this fails, the next leader's barrier follows
	return nil
}
