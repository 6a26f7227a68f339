package databases

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/workload"
)

type statement = branchtest.Statement

// one returns a statement that must affect exactly one row. It converts the placeholders ? for PostgreSQL.
func one(kind, sql string, args ...any) statement {
	for i := 1; kind == pg && i <= len(args); i++ {
		sql = strings.Replace(sql, "?", fmt.Sprint("$", i), 1)
	}
	return branchtest.Rows(1, sql, args...)
}

func sqlBranch(kind string, list ...statement) *pb.Branch {
	return &pb.Branch{Participant: kind, Payload: branchtest.Payload(list...)}
}

type operation map[string]any

func ops(list ...operation) *pb.Branch {
	payload, _ := json.Marshal(map[string]any{"ops": list}) // strings and numbers
	return &pb.Branch{Participant: kv, Payload: payload}
}

// entry returns a branch that changes an account and stores the transaction's mark.
func entry(kind, mark string, account, delta int) *pb.Branch {
	if kind == kv {
		return ops(operation{"op": "add", "key": workload.AccountKey(account), "delta": delta}, operation{"op": "put", "key": "mark/" + mark, "value": 1})
	}
	return sqlBranch(kind, change(kind, account, delta), marking(kind, mark))
}

// refused is like entry, but its last condition always fails.
func refused(kind, mark string, account, delta int) *pb.Branch {
	if kind == kv {
		return ops(operation{"op": "add", "key": workload.AccountKey(account), "delta": delta}, operation{"op": "check", "key": "never", "exists": true})
	}
	return sqlBranch(kind, change(kind, account, delta), marking(kind, mark), change(kind, -1, 0))
}

func change(kind string, account, delta int) statement {
	return one(kind, "UPDATE account SET balance = balance + ? WHERE id = ?", delta, account)
}

func marking(kind, mark string) statement { return one(kind, "INSERT INTO mark VALUES (?)", mark) }
