package mysql

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"

	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
)

// connector wraps the driver's connections in conn. They start in the journal's role.
type connector struct {
	driver.Connector
	m         *manager
	oneUse    bool   // the connections are for branches, and the pool closes each after its first use
	isolation string // the level of the sessions, unless they are for branches
	// anyInstance lets the connections reach another server than the manager's target.
	anyInstance bool
}

func (k *connector) Connect(ctx context.Context) (driver.Conn, error) {
	plain, err := k.logIn(ctx)
	if err != nil {
		return nil, err
	}
	full, ok := plain.(driverConn)
	if !ok {
		return nil, errors.Join(fmt.Errorf("the driver's connection %T lacks a required interface", plain), plain.Close())
	}
	c := &conn{driverConn: full, oneUse: k.oneUse}
	if err := k.setUp(ctx, c); err != nil {
		return nil, errors.Join(err, plain.Close())
	}
	return c, nil
}

// logIn opens a connection of the driver. It records the result if the connection is for a pool.
func (k *connector) logIn(ctx context.Context) (driver.Conn, error) {
	if k.anyInstance {
		return k.Connector.Connect(ctx)
	}

	ended := k.m.logins.Begin()
	plain, err := k.Connector.Connect(ctx)
	if isAtConnectionLimit(err) {
		ended(nil)
	} else {
		ended(err)
	}
	return plain, err
}

func (k *connector) setUp(ctx context.Context, c *conn) error {
	server := k.m.server
	statements := []string{"SET ROLE " + server.Role()}
	if k.oneUse {
		current, err := c.queryText(ctx, "SELECT COALESCE(CURRENT_ROLE(), 'NONE')")
		if err != nil {
			return err
		}
		c.workRoles = server.workRoles(current)
	} else {
		statements = append(statements, "USE "+myschema.Quote(server.Journal()), "SET SESSION TRANSACTION ISOLATION LEVEL "+k.isolation)
	}
	for _, statement := range statements {
		if _, err := c.ExecContext(ctx, statement, nil); isDenied(err) {
			return fmt.Errorf("%w and --agent-user %s (%w)", schema.ErrNotSetUp, shell.Quote(server.User.Name), err)
		} else if err != nil {
			return err
		}
	}

	identify := k.m.identify
	if k.oneUse {
		identify = k.m.identifyByLock
	}
	if err := identify(ctx, c); err != nil || k.anyInstance {
		return err
	}
	return k.m.checkNewConnection(ctx, c)
}
