package rollbackcheck

import (
	"slices"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/checksum"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// reading is the state of one database.
type reading struct {
	devdb.Database
	tables  []*checksum.Table
	ignored []string
}

func (r reading) summarize() *pb.CheckedDatabase {
	db := &pb.CheckedDatabase{Participant: r.Participant, Address: r.Address, Tables: uint32(len(r.tables)), Ignored: r.ignored}
	for _, t := range r.tables {
		db.Rows += t.Rows
	}
	return db
}

// find returns this reading of a table from another reading, or nil.
func (r reading) find(other *checksum.Table) *checksum.Table {
	for _, t := range r.tables {
		if t.Name == other.Name && t.Schema == other.Schema {
			return t
		}
	}
	return nil
}

// compare returns the changes between two readings of a database.
func compare(before, after reading) (changes []*pb.TableChange) {
	for _, t := range after.tables {
		change := &pb.TableChange{Participant: after.Participant, Table: t.String(), RowsAfter: t.Rows, NontransactionalEngine: t.NontransactionalEngine}
		old := before.find(t)
		if old != nil {
			change.RowsBefore = old.Rows
		}

		switch {
		case old == nil:
			change.Kind = pb.TableChange_CREATED
		case !slices.Equal(t.Columns, old.Columns):
			change.Kind = pb.TableChange_ALTERED
		case t.SameRows(old):
			continue
		case t.Rows > old.Rows:
			change.Kind = pb.TableChange_INSERTED
		case t.Rows < old.Rows:
			change.Kind = pb.TableChange_DELETED
		default:
			change.Kind = pb.TableChange_UPDATED
			change.Columns = t.ChangedColumns(old)
		}
		changes = append(changes, change)
	}

	for _, t := range before.tables {
		if after.find(t) == nil {
			changes = append(changes, &pb.TableChange{Participant: before.Participant, Table: t.String(), Kind: pb.TableChange_DROPPED, RowsBefore: t.Rows})
		}
	}
	return changes
}
