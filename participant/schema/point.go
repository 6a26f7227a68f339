package schema

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
)

// This file returns a recovered database to a restore point (S8 of docs/design/pause.md).

// Row is the part of a participant's row that shows where a recovery has stopped.
type Row struct {
	Incarnation string
	Instance    string // the last one that was admitted, or ""
	Stamp       string
	// ReadOnly means that the server is still in recovery, or refuses writes for another reason.
	ReadOnly bool
}

// Return holds the state for returning one database to a restore point.
type Return struct {
	// Incarnation is the participant's new incarnation. It begins with the point's stamp and a hash of the first node's
	// id, so that a repeated return recognizes it.
	Incarnation string

	admin       Admin
	participant string
	applied     bool
}

// CheckPoint returns an error unless a participant's database is at the restore point with the given stamp, and no agent uses
// it. It changes nothing. A database that has returned to that point passes too, until a cluster admits it, but only for the
// same nodeID. Restoring with two different first nodes would create two clusters that could both use the database.
func CheckPoint(ctx context.Context, admin Admin, participant, stamp, nodeID string) (*Return, error) {
	state, err := admin.Inspect(ctx)
	if err != nil {
		return nil, err
	}
	if _, exists := state.Clusters[participant]; !exists {
		return nil, errors.New("the database does not have this participant, or this user cannot read it: check the DSN, and that the backup includes Concordat's tables")
	}
	row, err := admin.ReadRow(ctx, participant)
	if err != nil {
		return nil, err
	}

	// An incarnation has at most 64 bytes, too few for the id itself.
	hash := sha256.Sum256([]byte(nodeID))
	prefix := fmt.Sprintf("%s.%x.", stamp, hash[:4])
	r := &Return{Incarnation: prefix + rand.Text(), admin: admin, participant: participant}
	if row.Stamp != stamp && strings.HasPrefix(row.Incarnation, stamp+".") {
		r.Incarnation = row.Incarnation
		r.applied = true
	}
	switch {
	case row.ReadOnly:
		return nil, errors.New("the server is read-only: wait until its recovery has reached the target, then promote it, as with SELECT pg_catalog.pg_wal_replay_resume()")
	case r.applied && row.Instance != "":
		return nil, errors.New("the database was recovered to this point earlier, and a cluster has used it since: to revert a second time, recover the database again")
	case r.applied && !strings.HasPrefix(row.Incarnation, prefix):
		return nil, errors.New("this recovery was already claimed for another node, and only one node can start the recovered cluster: " +
			"repeat this command on that node, and start this one with an empty data directory. If that node is lost, recover the database again")
	case !r.applied && row.Stamp != stamp:
		return nil, errors.New("the database is not at this point: its recovery has stopped too early or too late. Recover it again, and check that the archived log reaches the target")
	}

	live, err := HasLiveAgent(ctx, admin)
	if err == nil && live {
		err = errors.New("an agent is connected: stop all nodes and agents first")
	}
	return r, err
}

// Apply rolls back the prepared branches, and gives the participant its new incarnation. None of these branches had the
// decision COMMIT at the point. The stamp is removed last, so that after an interruption the database passes CheckPoint again.
func (r *Return) Apply(ctx context.Context) error {
	if r.applied {
		return nil
	}
	if err := r.admin.Abandon(ctx); err != nil {
		return err
	}
	if err := r.admin.Renew(ctx, r.participant, r.Incarnation); err != nil {
		return fmt.Errorf("store the new incarnation: %w", err)
	}
	return nil
}
