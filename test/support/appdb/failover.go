package appdb

import (
	"context"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/receipt"
)

// Restart makes the server a new instance that has lost nothing.
func (db *DB) Restart() {
	defer db.lock()()
	db.starts++
}

// Admitted reports whether applications can prepare branches.
func (db *DB) Admitted() bool {
	defer db.lock()()
	return db.admitted()
}

func (db *DB) instance() string { return fmt.Sprintf("%s/%d", db.name, db.starts) }

func (db *DB) admitted() bool { return db.admission.Instance == db.instance() }

func (db *DB) checkTarget() error {
	if db.target != "" && db.target != db.instance() {
		return participant.Transient(fmt.Errorf("the server is instance %s, not %s", db.instance(), db.target))
	}
	return nil
}

// ListInstances implements agent.FailoverDatabase.
func (db *DB) ListInstances(context.Context, *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	defer db.lock()()
	row := db.admission
	found := &pb.Instance{Name: db.instance(), Admitted: db.admitted(), Epoch: row.Epoch, Watermark: row.Watermark, WatermarkMs: row.WatermarkMS}
	return &pb.ListInstancesResponse{Instances: []*pb.Instance{found}}, nil
}

// Use implements agent.FailoverDatabase.
func (db *DB) Use(instance string) {
	defer db.lock()()
	db.target = instance
}

// RequireWatermark implements agent.FailoverDatabase.
func (db *DB) RequireWatermark(watermark uint64) {
	defer db.lock()()
	db.required = max(db.required, watermark)
}

// FindApplications implements agent.FailoverDatabase.
func (db *DB) FindApplications(_ context.Context, runs []string) ([]receipt.Branch, error) {
	defer db.lock()()
	var names []string
	for name, state := range db.branches {
		if _, marked := db.markers[name]; marked || state == Prepared {
			names = append(names, name)
		}
	}
	return slices.DeleteFunc(parse(names), func(b receipt.Branch) bool { return !slices.Contains(runs, b.ID+":"+b.Run) }), db.checkTarget()
}

// Admit implements agent.FailoverDatabase.
func (db *DB) Admit(_ context.Context, a agent.Admission) (err error) {
	defer db.lock()()
	row := db.admission
	if a.Instance != db.instance() || a.Epoch < row.Epoch || row.Watermark < a.From {
		return agent.ErrAdmission
	}

	late := a.Epoch == row.Epoch && a.Watermark < row.Watermark
	if db.binding, err = db.binding.Raise(a.Binding); err == nil && !late {
		db.admission = a
	}
	return err
}
