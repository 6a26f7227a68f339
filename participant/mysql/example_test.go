package mysql_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"
	"net"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/mysql"
)

// charge is the work of one branch, in ordinary SQL: everything done on conn
// belongs to the branch, and an error ends it. It neither begins nor commits.
func charge(ctx context.Context, conn *sql.Conn, w participant.Work) ([]byte, error) {
	var c struct {
		Account string
		Amount  int
	}
	if err := json.Unmarshal(w.Payload, &c); err != nil {
		return nil, participant.Refuse("%v", err)
	}
	var balance int
	err := conn.QueryRowContext(ctx, "SELECT balance FROM accounts WHERE name = ? FOR UPDATE", c.Account).Scan(&balance)
	if err != nil {
		return nil, err
	}
	if balance < c.Amount {
		return nil, participant.Refuse("%s has only %d", c.Account, balance)
	}
	if _, err := conn.ExecContext(ctx, "UPDATE accounts SET balance = balance - ? WHERE name = ?", c.Amount, c.Account); err != nil {
		return nil, err
	}
	return fmt.Appendf(nil, "%d left", balance-c.Amount), nil
}

// This is a complete participant service. First set up the database as in docs/operate/databases.md, and set
// CONCORDAT_CREDENTIALS to the file that 'concordat cert issue participant payments' writes.
func Example() {
	ctx := context.Background()
	store, err := mysql.Open(ctx, mysql.Options{Name: "payments", DSN: "payments@tcp(db.example:3306)/bank?tls=true", Work: charge})
	if err != nil {
		log.Fatal(err)
	}
	defer store.Close()
	listener, err := net.Listen("tcp", ":7302")
	if err != nil {
		log.Fatal(err)
	}
	err = participant.Serve(ctx, participant.Config{
		Store:    store,
		Nodes:    []string{"n1.example:7001", "n2.example:7001", "n3.example:7001"},
		Listener: listener, Advertise: "service.example:7302",
	})
	if err != nil {
		log.Fatal(err)
	}
}
