package mysql

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var _ sqldb.FailoverDatabase = (*manager)(nil)

// identify records the session id of c and which instance it has reached.
func (m *manager) identify(ctx context.Context, c *conn) error {
	text, err := c.queryText(ctx, m.server.SQLIdentify())
	if err != nil {
		return fmt.Errorf("identify the server: %w", err)
	}
	id, instance, _ := strings.Cut(text, " ")
	c.instance = instance
	c.session, err = strconv.ParseUint(id, 10, 64)
	return err
}

// identifyByLock is a faster identify for the connection of a branch. The name of an instance contains the server's
// start time, and to report that, the server computes all of its status variables. That is too slow for each branch.
//
// So c takes a user-level lock with a random name, and a control connection checks who holds it. Such a lock exists
// only in the memory of one running server. If the control connection sees it, both have reached the same instance.
// Each check has a new name. Otherwise a session on a second server could hold a lock of that name too, and the two
// servers would be mistaken for one.
func (m *manager) identifyByLock(ctx context.Context, c *conn) error {
	lock := "concordat:" + rand.Text()
	id, err := c.queryText(ctx, "SELECT CONCAT(IF(GET_LOCK('"+lock+"', 0) = 1, CONNECTION_ID(), 0))")
	if err != nil {
		return fmt.Errorf("identify the server: %w", err)
	}

	control, err := m.control.Conn(ctx)
	if err != nil {
		return err
	}
	defer control.Close()

	var holder sql.Null[uint64]
	if err := control.QueryRowContext(ctx, "SELECT IS_USED_LOCK(?)", lock).Scan(&holder); err != nil {
		return fmt.Errorf("identify the server: %w", err)
	}
	if sameInstance := holder.Valid && strconv.FormatUint(holder.V, 10) == id; !sameInstance {
		return m.identify(ctx, c) // the address has moved, and the error must name the instance that it leads to
	}

	c.session = holder.V
	c.instance = rawConn(control).instance
	return nil
}

// checkNewConnection fails unless a connection of a pool has reached the target. From then on, c checks each statement.
func (m *manager) checkNewConnection(ctx context.Context, c *conn) error {
	wrong := m.target.Check(c.instance)
	if wrong == nil {
		c.target = &m.target
		return nil
	}

	// The cluster never switches to another incarnation by itself, so waiting would not help.
	incarnation, err := c.queryText(ctx, fmt.Sprintf("SELECT COALESCE(MIN(incarnation), '') FROM %s WHERE name = '%s'", m.server.Table("concordat_participant"), m.options.Name))
	if err == nil && incarnation != m.incarnation {
		return sqlbranch.ErrIncarnation
	}
	return wrong
}

// Use implements sqldb.FailoverDatabase. A connection that it cannot close fails at its next statement.
func (m *manager) Use(instance string) {
	if former := m.target.Set(instance); former == "" || former == instance {
		return
	}

	m.sockets.CloseAll()
	m.known.Clear()
	m.preparedHere.clear()
}

// RequireWatermark implements sqldb.FailoverDatabase.
func (m *manager) RequireWatermark(watermark uint64) { m.target.RequireWatermark(watermark) }

var errEvidenceAwaitsAdmission = participant.Transient(errors.New("the server is not admitted yet, so it keeps the evidence of its commits"))

// deleteEvidence is like write, for a transaction that deletes markers or entries. It fails while they must stay (F1).
//
// A server that awaits its admission may be a replica that has yet to apply its relay log. That log deletes the same
// rows, and replication would stop at a missing one, before the commits that the cluster is waiting for.
func (m *manager) deleteEvidence(ctx context.Context, deletion func(tx *sql.Tx) error) error {
	c, err := m.control.Conn(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	instance := rawConn(c).instance

	checkAndDelete := func(tx *sql.Tx) error {
		var admitted string
		var watermark uint64
		err := tx.QueryRowContext(ctx, "SELECT instance, watermark FROM concordat_participant WHERE name = ?", m.options.Name).Scan(&admitted, &watermark)
		if err != nil {
			return err
		}

		if namesPredecessor := admitted != "" && admitted != instance; namesPredecessor {
			return errEvidenceAwaitsAdmission
		}
		if err := m.target.CheckWatermark(watermark); err != nil {
			return err
		}
		return deletion(tx)
	}
	return m.options.writeHook(func() error { return transact(ctx, c, sql.LevelDefault, checkAndDelete) })
}

// ListInstances implements sqldb.FailoverDatabase.
func (m *manager) ListInstances(ctx context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	found, took, err := m.looks.Do(ctx, &m.sockets, req.GetReconnect(), func(ctx context.Context) (*pb.Instance, error) {
		pool := m.control
		if req.GetReconnect() {
			pool = sql.OpenDB(&connector{Connector: m.plain, m: m, isolation: "READ COMMITTED", anyInstance: true})
			defer pool.Close()
		}
		return m.lookAt(ctx, pool, req.GetTestWrite())
	})

	resp := &pb.ListInstancesResponse{AcceptLostCommits: m.options.AcceptLostCommits, TookMs: took}
	switch {
	case err == nil:
		resp.Instances = []*pb.Instance{found}
	case req.GetReconnect():
		m.options.Logger.Debug("the DSN leads to no writable server", "participant", m.options.Name, "error", err)
	default:
		return resp, wrap("identify the server", err)
	}
	return resp, nil
}

// lookAt returns the instance of one connection of pool, if that is writable. See ListInstancesRequest for testWrite.
func (m *manager) lookAt(ctx context.Context, pool *sql.DB, testWrite string) (*pb.Instance, error) {
	c, err := pool.Conn(ctx)
	if err != nil {
		return nil, err
	}
	defer c.Close()

	// A test write would not detect read_only, because MySQL exempts the agent's privilege CONNECTION_ADMIN.
	found := &pb.Instance{Name: rawConn(c).instance}
	var incarnation string
	var readOnly bool
	err = c.QueryRowContext(ctx, "SELECT instance = ?, epoch, watermark, watermark_ms, stamp, CONCAT(@@hostname, ':', @@port), incarnation, "+myschema.ReadOnly+" FROM concordat_participant WHERE name = ?",
		found.GetName(), m.options.Name).Scan(&found.Admitted, &found.Epoch, &found.Watermark, &found.WatermarkMs, &found.Stamp, &found.Address, &incarnation, &readOnly)
	switch {
	case err != nil:
		return nil, explainMissingRow(err)
	case incarnation != m.incarnation:
		return nil, sqlbranch.ErrIncarnation
	case readOnly:
		return nil, errors.New("the server is read-only")
	case found.GetName() == testWrite: // semi-synchronous replication may hold it back
		return found, m.flushLog(ctx, c)
	}
	return found, nil
}

// Admit implements sqldb.FailoverDatabase.
func (m *manager) Admit(ctx context.Context, a sqldb.Admission) error {
	c, err := m.control.Conn(ctx)
	if err != nil {
		return wrap("admit", err)
	}
	defer c.Close()

	// A proxy may have moved the session to another server, where this watermark would hide a loss.
	if err := m.identify(ctx, rawConn(c)); err != nil {
		return wrap("admit", err)
	}
	if rawConn(c).instance != a.Instance {
		return sqldb.ErrAdmission
	}

	admit := func(tx *sql.Tx) error {
		var epoch uint32
		var watermark uint64
		var readOnly bool
		err := tx.QueryRowContext(ctx, "SELECT epoch, watermark, "+myschema.ReadOnly+" FROM concordat_participant WHERE name = ? FOR UPDATE", m.options.Name).
			Scan(&epoch, &watermark, &readOnly)
		switch {
		case err != nil:
			return err
		case readOnly || epoch > a.Epoch || watermark < a.From:
			return sqldb.ErrAdmission
		case epoch == a.Epoch && watermark > a.Watermark: // a late request
			return nil
		}

		err = execOn(ctx, tx, "UPDATE concordat_participant SET instance = ?, epoch = ?, watermark = ?, watermark_ms = ?,"+
			" unchecked_below = GREATEST(unchecked_below, ?) WHERE name = ?",
			a.Instance, a.Epoch, a.Watermark, a.WatermarkMS, a.UncheckedBelow, m.options.Name)
		if err == nil {
			err = m.bind(ctx, tx, a.Binding)
		}
		if err == nil {
			err = m.publish(ctx, tx)
		}
		return err
	}
	if err := m.options.writeHook(func() error { return transact(ctx, c, sql.LevelDefault, admit) }); err != nil {
		return wrap("admit", err)
	}
	m.setOwner(a.Binding.ClusterID)
	return nil
}

// CommittedApplications implements sqldb.FailoverDatabase.
func (m *manager) CommittedApplications(ctx context.Context, id string) (found []receipt.Branch, _ error) {
	markers, err := m.readMarkers(ctx, m.control, "participant = ? AND branch > ? AND branch < ?", m.options.Name, id+":", id+";")
	for name := range markers {
		if b, ok := receipt.ParseBranch(name); ok {
			found = append(found, b)
		}
	}
	return found, wrap("read the markers", err)
}

// FindApplications implements sqldb.FailoverDatabase. A prepared branch has written its marker, which a dirty read sees.
func (m *manager) FindApplications(ctx context.Context, runs []string) (found []receipt.Branch, _ error) {
	for batch := range slices.Chunk(runs, maxKeys) {
		ranges := make([]string, len(batch))
		for i, run := range batch {
			ranges[i] = fmt.Sprintf("branch > X'%x' AND branch < X'%x'", run+":", run+";")
		}

		markers, err := m.readWrittenMarkers(ctx, m.control, strings.Join(ranges, " OR "))
		if err != nil {
			return nil, wrap("read the markers", err)
		}
		for name := range markers {
			if b, ok := receipt.ParseBranch(name); ok {
				found = append(found, b)
			}
		}
	}
	return found, nil
}
