// Package devdb identifies the SQL databases of 'concordat dev'.
package devdb

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"net"
	"slices"

	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// Database is a participant's database.
type Database struct {
	Participant     string
	Postgres, MySQL string // exactly one DSN is set
	// Address is SERVER/DATABASE, without the user, the password and the options.
	Address string
}

// Parse returns the database of whichever DSN is not empty. Its errors do not quote the DSN.
func Parse(participant, postgres, mysql string) (Database, error) {
	db := Database{Participant: participant, Postgres: postgres, MySQL: mysql}
	if mysql != "" {
		config, err := myschema.ParseDSN(mysql, nil)
		if err != nil {
			return db, err
		}
		db.Address = config.Addr + "/" + config.DBName
		return db, nil
	}

	pool, err := pgschema.ParseDSN(postgres)
	if err != nil {
		return db, err
	}
	config := pool.ConnConfig
	db.Address = net.JoinHostPort(config.Host, fmt.Sprint(config.Port)) + "/" + cmp.Or(config.Database, config.User)
	return db, nil
}

// Participants returns the participants' names.
func Participants(databases []Database) (names []string) {
	for _, db := range databases {
		names = append(names, db.Participant)
	}
	return names
}

// DirectoryName returns a name that depends only on the set of addresses. A database belongs to one cluster, so each
// start with the same databases must find the same data directory.
func DirectoryName(databases []Database) string {
	var addresses []string
	for _, db := range databases {
		addresses = append(addresses, db.Address)
	}
	slices.Sort(addresses)
	return fmt.Sprintf("databases-%.6x", sha256.Sum256(fmt.Appendf(nil, "%q", slices.Compact(addresses))))
}
