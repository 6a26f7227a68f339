// Package dbadmin opens an administrator's session in PostgreSQL, MariaDB or MySQL, depending on the form of the DSN.
package dbadmin

import (
	"context"
	"errors"

	"github.com/concordat-tx/concordat/internal/dsn"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// DSNForms describes the accepted DSNs, for help and errors.
const DSNForms = "postgres://USER:PASSWORD@HOST:PORT/DATABASE or, for MariaDB and MySQL, mysql://USER:PASSWORD@HOST:PORT/DATABASE or USER:PASSWORD@tcp(HOST:PORT)/DATABASE"

// Connect opens a session, which the caller must close.
func Connect(ctx context.Context, text string) (schema.Admin, error) {
	if dsn.IsPostgres(text) {
		return pgschema.Connect(ctx, text, pgschema.Current)
	}

	admin, err := myschema.Connect(ctx, text, myschema.Current)
	if err == myschema.ErrDSN { // an error that wraps it names the mistake
		err = errors.New("the DSN must have the form " + DSNForms)
	}
	return admin, err
}
