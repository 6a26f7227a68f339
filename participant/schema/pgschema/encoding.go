package pgschema

import (
	"context"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// SQLBytes returns an expression for the bytes of a text, as a bytea. Use it to select a name that another account has
// chosen, and pass the result to sqldb.EscapeName.
//
// The name of a prepared transaction, a role or a database is in the encoding of the database in which it was written,
// and an SQL_ASCII database accepts any bytes. Selected as text, such a name makes the query fail, or arrives as invalid
// UTF-8. Most functions reject it too, including convert_to, but quote_literal copies bytes, and escapes what a cast to
// bytea needs. The remaining functions remove the quotes, and see only ASCII.
func SQLBytes(text string) string {
	quoted := `encode(quote_literal(` + text + `)::bytea, 'escape')`
	return `decode(replace(regexp_replace(` + quoted + `, $$^E?'|'\Z$$, '', 'g'), $$''$$, $$'$$), 'escape')`
}

// quoteBytes returns a literal for a result of SQLBytes. It is valid in the database where the text was written,
// whatever the client's encoding is.
func quoteBytes(text []byte) string {
	var literal strings.Builder
	for _, b := range text {
		literal.WriteString(sqldb.EscapeName([]byte{b})) // a single byte, so that all but ASCII is escaped
	}

	quoted := "'" + strings.ReplaceAll(literal.String(), "'", "''") + "'"
	if strings.Contains(quoted, `\`) {
		return "E" + quoted
	}
	return quoted
}

// readInAnyEncoding is like read. If the server cannot send some text as UTF-8, it calls do a second time, and all text
// then arrives unconverted. Otherwise one oddly named object would keep a check from examining all the others.
func readInAnyEncoding(ctx context.Context, conn *pgx.Conn, do func() error) error {
	const invalidByteSequence, untranslatableCharacter = "22021", "22P05"

	err := read(ctx, conn, do)
	if code := codeOf(err); code != invalidByteSequence && code != untranslatableCharacter {
		return err
	}
	return read(ctx, conn, func() error {
		if _, err := conn.Exec(ctx, "SET LOCAL client_encoding = 'SQL_ASCII'"); err != nil {
			return err
		}
		return do()
	})
}
