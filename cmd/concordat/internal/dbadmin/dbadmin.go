// Package dbadmin opens an administrator's session in PostgreSQL, MariaDB or MySQL, depending on the form of the DSN.
package dbadmin

import (
	"context"
	"errors"
	"regexp"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// DSNForms describes the accepted DSNs, for help and errors.
const DSNForms = "postgres://USER:PASSWORD@HOST:PORT/DATABASE or, for MariaDB and MySQL, USER:PASSWORD@tcp(HOST:PORT)/DATABASE"

// postgresDSN matches the start of a URL, or of key=value pairs. Any other DSN is for MariaDB or MySQL.
var postgresDSN = regexp.MustCompile(`^(postgres(ql)?://|\s*\w+\s*=)`)

// Connect opens a session, which the caller must close.
func Connect(ctx context.Context, dsn string) (schema.Admin, error) {
	if postgresDSN.MatchString(dsn) {
		return pgschema.Connect(ctx, dsn, pgschema.Current)
	}

	admin, err := myschema.Connect(ctx, dsn, myschema.Current)
	isMalformed := err == myschema.ErrDSN // an error that wraps it names the mistake
	if isMalformed || strings.HasPrefix(dsn, "mysql://") && err != nil {
		err = errors.New("the DSN must have the form " + DSNForms)
	}
	return admin, err
}
