package main

import (
	"bufio"
	"context"
	"database/sql"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// transferRole makes this program the application in Go. It takes the DSNs of two databases.
const transferRole = "transfer"

// runTransfers is the other end of application. It returns when ctx ends.
func runTransfers(ctx context.Context, dsns []string) error {
	return try(func() {
		client := must(concordat.NewClient(concordat.Config{}))
		pools := []*sql.DB{openLedger(dsns[0]), openLedger(dsns[1])}

		answer := func(request string) string {
			account := must(strconv.ParseUint(strings.Fields(request)[1], 10, 64))
			_, err := client.Transaction(ctx, func(ctx context.Context) error {
				return inOrder(func(i int) error {
					_, err := pools[i].ExecContext(ctx, work[i]+"$1", account)
					return err
				})
			})
			if err != nil {
				return strings.ReplaceAll(err.Error(), "\n", " ")
			}
			return "committed"
		}

		for range must(strconv.Atoi(os.Getenv("BENCH_CLIENTS"))) {
			conn := must(net.Dial("tcp", applicationHost+":"+os.Getenv("BENCH_PORT")))
			go func() {
				for requests := bufio.NewScanner(conn); requests.Scan(); {
					fmt.Fprintln(conn, answer(requests.Text()))
				}
			}()
		}
		<-ctx.Done()
	})
}

func openLedger(dsn string) *sql.DB {
	pool := must(sql.Open("pgx", dsn))
	pool.SetMaxIdleConns(usualCallers)
	return concordat.WrapDB(pool)
}
