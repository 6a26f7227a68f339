package mysql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"

	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// server describes the database server.
type server struct {
	myschema.Server
	detaches bool // MySQL's xa_detach_on_prepare is ON, which is the default
}

func (s server) kind() string {
	if s.MariaDB {
		return "mariadb"
	}
	return "mysql"
}

// readServer describes the server that connector reaches. It needs no privileges.
func readServer(ctx context.Context, connector driver.Connector) (server, error) {
	db := sql.OpenDB(connector)
	defer db.Close()
	s, err := myschema.ReadServer(ctx, db)
	if err != nil {
		return server{}, err
	}
	v, err := pairs(ctx, db, "SHOW GLOBAL VARIABLES")
	return server{s, v["xa_detach_on_prepare"] == "ON"}, err
}

// setupAdvice says how to restore the privileges of the agent's user.
func (s server) setupAdvice() string {
	return "run " + schema.SetupCommand + " with --agent-user " + shell.Quote(s.User.Name)
}

// checkServer returns the findings of Diagnose that prevent startup, and logs the others.
func (m *manager) checkServer(ctx context.Context) error {
	variables, err := pairs(ctx, m.control, "SHOW GLOBAL VARIABLES")
	if err != nil {
		return err
	}
	findings := sqlbranch.Findings(m.server.CheckSettings(variables).Proto())
	if err := m.diagnoseServer(ctx, &findings); err != nil {
		return err
	}
	if err := m.diagnoseWork(ctx, &findings); err != nil {
		return err
	}

	for _, f := range findings {
		text := f.GetSubject() + ": " + f.GetMessage() + "; " + f.GetMend()
		switch f.GetLevel() {
		case pb.Finding_BROKEN:
			err = errors.Join(err, errors.New(text))
		case pb.Finding_ADVICE:
			m.options.Logger.Warn(text, "participant", m.options.Name)
		}
	}
	return err
}

// Diagnose checks the agent's connection and privileges, and then runs the list of checks.
func (m *manager) Diagnose(ctx context.Context) ([]*pb.Finding, error) {
	d := sqlbranch.Diagnosis{IsServerTimeout: myschema.IsTimeout}
	run := func(subject string, check func(context.Context, *sqlbranch.Findings) error) {
		d.Run(ctx, subject, func(f *sqlbranch.Findings) error { return check(ctx, f) })
	}

	var closed, migrating bool
	run("closed server", func(ctx context.Context, f *sqlbranch.Findings) error {
		err := m.control.QueryRowContext(ctx, "SELECT closed <=> instance, migrating <=> instance FROM concordat_owner WHERE participant = ?", m.options.Name).
			Scan(&closed, &migrating)
		if migrating {
			f.Check(false, pb.Finding_BROKEN, "closed server", "", schema.ClosedForMigration, schema.ReopenAfterMigration)
		} else {
			f.CheckOpen(closed)
		}
		return err
	})
	if migrating { // the other checks could wait for the migration's locks
		return d.Findings, nil
	}

	run("connections and privileges", m.diagnoseServer)
	run("sessions of expired branches", m.diagnoseKill)
	run("deadlock detection", m.diagnoseWaits)
	m.diagnoseFormats(&d.Findings)
	m.server.Diagnose(ctx, m.control, &d)
	run("privileges of submitted SQL", m.diagnoseWork)
	if d.Err != nil {
		return nil, wrap("diagnose", d.Err)
	}

	var report schema.Report
	report.Run(ctx, m.server.AgentChecks(m.control))
	return append(d.Findings, report.Findings.Proto()...), nil
}

// diagnoseServer checks that the server allows enough connections, and that the agent can read its transactions.
func (m *manager) diagnoseServer(ctx context.Context, findings *sqlbranch.Findings) error {
	var connections int
	if err := m.control.QueryRowContext(ctx, "SELECT @@max_connections").Scan(&connections); err != nil {
		return err
	}
	need := m.sizes.total() + reserve
	findings.Check(connections >= need, pb.Finding_BROKEN, "max_connections", fmt.Sprint(connections), fmt.Sprintf("%d, but %d are needed", connections, need),
		fmt.Sprintf("SET GLOBAL max_connections = %d, or lower the agent's max-connections (Options.MaxConnections)", need))

	for _, p := range []struct {
		level          pb.Finding_Level
		subject, query string
	}{
		{pb.Finding_BROKEN, "transactions", "SELECT COUNT(*) FROM information_schema.innodb_trx"},
		{pb.Finding_BROKEN, "prepared branches", "XA RECOVER"},
		{pb.Finding_ADVICE, "lock waits", m.server.lockWaits()},
	} {
		err := m.onControl(ctx, func(c *sql.Conn) error {
			return m.server.WithoutKills(ctx, c, func() error { return execOn(ctx, c, p.query) })
		})
		if myschema.IsUnprintableStatement(err) {
			err = nil
		}
		provesNothing := errorNumber(err) == 0 || myschema.IsTimeout(err) && p.level == pb.Finding_BROKEN
		if err != nil && provesNothing {
			return err
		}
		findings.Check(err == nil, p.level, p.subject, "readable", fmt.Sprint("not readable: ", err), m.server.setupAdvice())
	}
	return nil
}

// diagnoseWork checks that a session for a Work can start, and has no dangerous privileges.
func (m *manager) diagnoseWork(ctx context.Context, findings *sqlbranch.Findings) error {
	s, err := m.newSession(ctx)
	if err != nil {
		return err
	}
	defer s.destroy()

	// Open runs this, and must not wait for a table that is being altered (P17).
	if err := execOn(ctx, s.conn, "SET lock_wait_timeout = "+tableLockTimeout); err != nil || !m.allowsSQL {
		return err
	}
	return m.diagnoseCallers(ctx, s, findings)
}
