package databases

import (
	"encoding/json"
	"fmt"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// statement is a statement in an SQL agent's payload.
type statement struct {
	SQL  string `json:"sql"`
	Args []any  `json:"args,omitempty"`
	Rows *int   `json:"rows,omitempty"`
}

// one returns a statement that must affect exactly one row.
func one(sql string, args ...any) statement {
	n := 1
	return statement{sql, args, &n}
}

// dialect fills format with the database's first two placeholders.
func dialect(kind, format string) string {
	if kind == maria {
		return fmt.Sprintf(format, "?", "?")
	}
	return fmt.Sprintf(format, "$1", "$2")
}

func sqlBranch(kind string, list ...statement) *pb.Branch {
	return &pb.Branch{Participant: kind, Payload: marshal(map[string]any{"statements": list})}
}

type operation map[string]any

func ops(list ...operation) *pb.Branch {
	return &pb.Branch{Participant: kv, Payload: marshal(map[string]any{"ops": list})}
}

func marshal(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err) // strings and numbers
	}
	return b
}

// entry returns a branch that changes an account and stores the transaction's mark.
func entry(kind, mark string, account, delta int) *pb.Branch {
	if kind == kv {
		return ops(operation{"op": "add", "key": fmt.Sprintf("acct/%d", account), "delta": delta}, operation{"op": "put", "key": "mark/" + mark, "value": 1})
	}
	return sqlBranch(kind, change(kind, account, delta), one(marking(kind), mark))
}

// refused is like entry, but its last condition always fails.
func refused(kind, mark string, account, delta int) *pb.Branch {
	if kind == kv {
		return ops(operation{"op": "add", "key": fmt.Sprintf("acct/%d", account), "delta": delta}, operation{"op": "check", "key": "never", "exists": true})
	}
	return sqlBranch(kind, change(kind, account, delta), one(marking(kind), mark), change(kind, -1, 0))
}

func change(kind string, account, delta int) statement {
	return one(dialect(kind, "UPDATE acct SET balance = balance + %s WHERE id = %s"), delta, account)
}

func marking(kind string) string {
	if kind == maria {
		return "INSERT INTO mark VALUES (?)"
	}
	return "INSERT INTO mark VALUES ($1)"
}
