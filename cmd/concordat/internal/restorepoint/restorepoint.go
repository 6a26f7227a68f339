// Package restorepoint verifies the file of a restore point, and returns the databases and the cluster to it.
package restorepoint

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dump"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/owner"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Parse verifies the file of a restore point, and returns it with the cluster's state.
func Parse(file []byte) (*pb.RestorePoint, *fsm.Machine, error) {
	point := &pb.RestorePoint{}
	if protojson.Unmarshal(file, point) != nil || point.GetStamp() == "" || len(point.GetTargets()) == 0 {
		return nil, nil, errors.New("the file was not created by 'concordat restore-point create'; to restore a file from 'concordat cluster backup', use 'concordat cluster restore'")
	}
	state, _, err := backup.Read(bytes.NewReader(point.GetCluster()))
	if err != nil {
		return nil, nil, err
	}

	// A database that is missing from the targets would silently keep its current data instead of being restored.
	listed := slices.Clone(point.GetExcluded())
	for _, target := range point.GetTargets() {
		listed = append(listed, target.GetParticipant())
	}
	slices.Sort(listed)
	registered := slices.DeleteFunc(state.Participants(), func(p *fsm.Participant) bool { return p.State == fsm.ParticipantRemoved })
	if !slices.EqualFunc(listed, registered, func(name string, p *fsm.Participant) bool { return name == p.Name }) {
		return nil, nil, errors.New("the restore point is damaged: its participants do not match the cluster state that it contains")
	}
	return point, state, nil
}

// Restore rolls back the prepared branches of the recovered databases, and creates the first node in dir. databases must
// have each target of point, by participant. Nothing changes until all databases and the directory have been checked.
// Once it has connected to the databases, root continues as the owner of dir.
func Restore(ctx context.Context, point *pb.RestorePoint, state *fsm.Machine, databases map[string]dump.Database, dir, nodeID, reason string) error {
	returns := map[string]*schema.Return{}
	var problems []error
	for _, target := range point.GetTargets() {
		name := target.GetParticipant()
		admin, err := connectDatabase(ctx, databases[name])
		if err == nil {
			defer admin.Close()
			returns[name], err = schema.CheckPoint(ctx, admin, name, point.GetStamp(), nodeID)
		}
		if err != nil {
			problems = append(problems, fmt.Errorf("%s (target %s): %w", name, explain.Printable(target.GetPosition()), err))
		}
	}
	if err := errors.Join(problems...); err != nil {
		return fmt.Errorf("nothing was changed:\n%w", err)
	}

	if err := owner.Become(dir); err != nil {
		return err
	}

	incarnations := map[string]string{}
	for name, ret := range returns {
		incarnations[name] = ret.Incarnation
	}
	return backup.RestorePoint(state, incarnations, dir, nodeID, reason, func() error {
		for _, name := range slices.Sorted(maps.Keys(returns)) {
			if err := returns[name].Apply(ctx); err != nil {
				return fmt.Errorf("%s: %w; fix the cause, and repeat this command", name, err)
			}
		}
		return nil
	})
}

func connectDatabase(ctx context.Context, db dump.Database) (schema.Admin, error) {
	if db.Postgres != "" {
		return pgschema.ConnectWithPassword(ctx, db.Postgres, db.Password, pgschema.Current)
	}
	return myschema.ConnectWithPassword(ctx, db.MySQL, db.Password, myschema.Current)
}
