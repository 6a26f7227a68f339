package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"time"

	mysqldriver "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/sdk/apps/go/sqlc/mysql"
	"github.com/concordat-tx/concordat/test/sdk/apps/go/sqlc/postgres"
)

// session is a pool or a local transaction of one database access.
type session interface {
	add(ctx context.Context, row, n int64) error
	insert(ctx context.Context, row, n int64) error
	read(ctx context.Context, row int64, lock bool) (int64, error)
	exec(ctx context.Context, text string) (affected int64, err error)
	query(ctx context.Context, text string) (_ rows, close func(), _ error)
	begin(ctx context.Context, options sql.TxOptions) (tx session, end func(commit bool) error, _ error)
	// values writes many kinds of arguments to a table with the columns of the case, and describes what it reads back.
	values(ctx context.Context, table string) (string, error)
}

type rows interface {
	Next() bool
	Scan(...any) error
	Err() error
}

type pool struct {
	session session
	inUse   func() int
	connect func(context.Context) (_ session, release func(), _ error)
}

type poolConfig struct {
	Kind, Host, User, Password, Database, Participant string
	Port, Size                                        int
	Pooler                                            bool
}

// withTLS makes dsn verify the server against the certificates in the file DATABASE_CA, if that variable is set.
func withTLS(driver, dsn string) (string, error) {
	file := os.Getenv("DATABASE_CA")
	if file == "" {
		return dsn, nil
	}
	if driver != "mysql" {
		return strings.Replace(dsn, "sslmode=disable", "sslmode=verify-full&sslrootcert="+file, 1), nil
	}

	certificates, err := os.ReadFile(file)
	if err != nil {
		return "", err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(certificates)
	return dsn + "?tls=private", mysqldriver.RegisterTLSConfig("private", &tls.Config{RootCAs: roots})
}

func open(access string, c poolConfig, options []concordat.DBOption) (pool, error) {
	driver := "pgx"
	dsn := fmt.Sprintf("postgres://%s:%s@%s:%d/%s?sslmode=disable", c.User, c.Password, c.Host, c.Port, c.Database)
	switch {
	case c.Kind != "postgres":
		driver = "mysql"
		dsn = fmt.Sprintf("%s:%s@tcp(%s:%d)/%s", c.User, c.Password, c.Host, c.Port, c.Database)
	case access == "pq":
		driver = "postgres"
	case c.Pooler:
		dsn += "&default_query_exec_mode=exec"
	}
	dsn, err := withTLS(driver, dsn)
	if err != nil {
		return pool{}, err
	}
	if strings.HasSuffix(access, "pgx") {
		return openPgx(fmt.Sprint(dsn, "&pool_max_conns=", c.Size), access == "sqlc-pgx", options)
	}
	db, err := sql.Open(driver, dsn)
	if err != nil {
		return pool{}, err
	}
	db.SetMaxOpenConns(c.Size)
	db.SetMaxIdleConns(c.Size)
	wrapped := concordat.WrapDB(db, options...)
	plain := sqlSession{db: wrapped, mySQL: driver == "mysql", pooler: c.Pooler}
	p := pool{session: plain, inUse: func() int { return db.Stats().InUse }}
	p.connect = func(ctx context.Context) (session, func(), error) {
		conn, err := wrapped.Conn(ctx)
		return sqlSession{db: conn, mySQL: plain.mySQL, pooler: plain.pooler}, func() { conn.Close() }, err
	}
	switch access {
	case "sqlc":
		p.session = sqlcSession{plain}
	case "gorm", "gorm-prepared":
		p.session, err = openGORM(plain, access == "gorm-prepared")
	}
	return p, err
}

// sqlSession uses database/sql directly.
type sqlSession struct {
	db     postgres.DBTX // a *sql.DB, a *sql.Conn or a *sql.Tx
	mySQL  bool
	pooler bool
	depth  int
}

// dialect replaces the placeholders $1 to $9 if they are not the driver's.
func (s sqlSession) dialect(text string) string {
	for i := 1; s.mySQL && i <= 9; i++ {
		text = strings.Replace(text, fmt.Sprint("$", i), "?", 1)
	}
	return text
}

func (s sqlSession) add(ctx context.Context, row, n int64) error {
	_, err := s.db.ExecContext(ctx, s.dialect("UPDATE accounts SET balance = balance + $1 WHERE id = $2"), n, row)
	return err
}

func (s sqlSession) insert(ctx context.Context, row, n int64) error {
	text := s.dialect("INSERT INTO accounts VALUES ($1, $2)")
	if s.pooler {
		_, err := s.db.ExecContext(ctx, text, row, n)
		return err
	}
	statement, err := s.db.PrepareContext(ctx, text)
	if err != nil {
		return err
	}
	defer statement.Close()
	_, err = statement.ExecContext(ctx, row, n)
	return err
}

func selectBalance(lock bool) string {
	if lock {
		return "SELECT balance FROM accounts WHERE id = $1 FOR UPDATE"
	}
	return "SELECT balance FROM accounts WHERE id = $1"
}

func (s sqlSession) read(ctx context.Context, row int64, lock bool) (balance int64, err error) {
	err = s.db.QueryRowContext(ctx, s.dialect(selectBalance(lock)), row).Scan(&balance)
	return balance, err
}

func (s sqlSession) exec(ctx context.Context, text string) (int64, error) {
	result, err := s.db.ExecContext(ctx, text)
	if err != nil {
		return 0, err
	}
	affected, _ := result.RowsAffected() // not every statement has a count
	return affected, nil
}

func (s sqlSession) query(ctx context.Context, text string) (rows, func(), error) {
	rows, err := s.db.QueryContext(ctx, text)
	return rows, func() { rows.Close() }, err
}

func (s sqlSession) begin(ctx context.Context, options sql.TxOptions) (session, func(bool) error, error) {
	db, ok := s.db.(interface {
		BeginTx(context.Context, *sql.TxOptions) (*sql.Tx, error)
	})
	if !ok { // database/sql has no nested transactions
		s.depth++
		savepoint := fmt.Sprint("SAVEPOINT level", s.depth)
		_, err := s.exec(ctx, savepoint)
		return s, func(commit bool) error {
			_, err := s.exec(ctx, map[bool]string{true: "RELEASE ", false: "ROLLBACK TO "}[commit]+savepoint)
			return err
		}, err
	}
	tx, err := db.BeginTx(ctx, &options)
	s.db = tx
	return s, func(commit bool) error {
		if commit {
			return tx.Commit()
		}
		return tx.Rollback()
	}, err
}

func (s sqlSession) values(ctx context.Context, table string) (string, error) {
	document := []byte(`{"a": 1}`) // as from json.Marshal
	if _, err := s.exec(ctx, "DELETE FROM "+table); err != nil {
		return "", err
	}
	at := time.Date(2026, 1, 2, 3, 4, 5, 6000, time.FixedZone("", 3600))
	_, err := s.db.ExecContext(ctx, s.dialect("INSERT INTO "+table+" VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)"),
		float32(1.1), "1.50", []byte{0, 255}, []byte{}, nil, at, document, json.RawMessage(`[1]`), sql.NullString{})
	if err != nil {
		return "", err
	}
	v := make([]any, 9)
	err = s.db.QueryRowContext(ctx, "SELECT * FROM "+table).Scan(&v[0], &v[1], &v[2], &v[3], &v[4], &v[5], &v[6], &v[7], &v[8])
	return fmt.Sprintf("%#v", v), err
}

// sqlcSession uses the code that sqlc has generated for database/sql.
type sqlcSession struct{ sqlSession }

func (s sqlcSession) add(ctx context.Context, row, n int64) error {
	if s.mySQL {
		return mysql.New(s.db).Add(ctx, mysql.AddParams{ID: row, N: n})
	}
	return postgres.New(s.db).Add(ctx, postgres.AddParams{ID: row, N: n})
}

func (s sqlcSession) insert(ctx context.Context, row, n int64) error {
	if s.mySQL {
		return mysql.New(s.db).Insert(ctx, mysql.InsertParams{ID: row, Balance: n})
	}
	return postgres.New(s.db).Insert(ctx, postgres.InsertParams{ID: row, Balance: n})
}

// reader is a part of every generated Queries.
type reader interface {
	Read(ctx context.Context, id int64) (int64, error)
	Lock(ctx context.Context, id int64) (int64, error)
}

func readWith(ctx context.Context, queries reader, row int64, lock bool) (int64, error) {
	if lock {
		return queries.Lock(ctx, row)
	}
	return queries.Read(ctx, row)
}

func (s sqlcSession) read(ctx context.Context, row int64, lock bool) (int64, error) {
	if s.mySQL {
		return readWith(ctx, mysql.New(s.db), row, lock)
	}
	return readWith(ctx, postgres.New(s.db), row, lock)
}

func (s sqlcSession) begin(ctx context.Context, options sql.TxOptions) (session, func(bool) error, error) {
	tx, end, err := s.sqlSession.begin(ctx, options)
	return sqlcSession{tx.(sqlSession)}, end, err
}
