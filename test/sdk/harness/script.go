package harness

import (
	"encoding/json"
	"maps"
	"math"
	"time"
)

// Step is a step of a script. README.md lists the operations and their fields.
type Step map[string]any

// Op returns a step that has no function here, or that takes only steps.
func Op(op string, steps ...Step) Step {
	if len(steps) == 0 {
		return Step{"op": op}
	}
	return Step{"op": op, "steps": steps}
}

// With returns a copy of s with one more field.
func (s Step) With(field string, value any) Step {
	if d, ok := value.(time.Duration); ok {
		value = d.Milliseconds()
	}
	s = maps.Clone(s)
	s[field] = value
	return s
}

// Timeout is the timeout of the suite's runs, and the limit of the test application's middleware. It is so long that
// a test can tell whether a lock was released or has only timed out.
const Timeout = 30 * time.Second

// Transaction returns a transaction function with a name of its own. A library shortens the lock waits of a name
// after a deadlock or a lock timeout, which must not affect other cases. The function is retried until its deadline.
func Transaction(steps ...Step) Step {
	return Retrying(steps...).With("timeout", Timeout).With("name", Unique("transaction"))
}

// WithoutRetries is Transaction with a single run.
func WithoutRetries(steps ...Step) Step { return Transaction(steps...).With("max_retries", 0) }

// Retrying returns a transaction function that is retried until its deadline, and has no other option.
func Retrying(steps ...Step) Step {
	return Op("transaction", steps...).With("max_retries", math.MaxInt32)
}

// Holding is Transaction with the option hold.
func Holding(steps ...Step) Step { return Transaction(steps...).With("hold", true) }

// Serializable is Transaction at the level SERIALIZABLE.
func Serializable(steps ...Step) Step { return Transaction(steps...).With("isolation", "serializable") }

// InOnePhase is Transaction with the option one-phase commit.
func InOnePhase(steps ...Step) Step { return Transaction(steps...).With("one_phase", true) }

func Add(db string, row, n int64) Step    { return Step{"op": "add", "db": db, "row": row, "n": n} }
func Insert(db string, row, n int64) Step { return Step{"op": "insert", "db": db, "row": row, "n": n} }
func Read(db string, row int64) Step      { return Step{"op": "read", "db": db, "row": row} }
func Exec(db, sql string) Step            { return Step{"op": "exec", "db": db, "sql": sql} }

func Query(db, sql string, steps ...Step) Step {
	return Op("query", steps...).With("db", db).With("sql", sql)
}

// Begin returns a local transaction that commits.
func Begin(db string, steps ...Step) Step {
	return Op("begin", steps...).With("db", db).With("end", "commit")
}

// OnConnection runs steps on one connection of a pool.
func OnConnection(pool string, steps ...Step) Step {
	return Op("connection", steps...).With("db", pool)
}

func Call(url string, steps ...Step) Step { return Op("call", steps...).With("url", url) }
func Try(steps ...Step) Step              { return Op("try", steps...) }
func Outside(steps ...Step) Step          { return Op("outside", steps...) }
func Parallel(steps ...Step) Step         { return Op("parallel", steps...) }
func AfterCommit(steps ...Step) Step      { return Op("after_commit", steps...) }
func AfterRollback(steps ...Step) Step    { return Op("after_rollback", steps...) }
func Fail(status int) Step                { return Op("fail").With("status", status) }
func Sleep(d time.Duration) Step          { return Op("sleep").With("n", d) }

func Payload(participant, payload string) Step {
	return Step{"op": "payload", "participant": participant, "payload": json.RawMessage(payload)}
}

// Client is the value of the field "client".
type Client struct {
	Nodes       []string `json:"nodes"`
	Credentials string   `json:"credentials,omitempty"`
	Token       string   `json:"token,omitempty"`
	CA          string   `json:"ca,omitempty"`
}

// Report is what a script has done.
type Report struct {
	Results  []string // null becomes ""
	Runs     int
	ID       string
	Pending  []string
	OnePhase bool `json:"one_phase"`
	Returned map[string]any
	Error    struct{ Kind, Name, Message, ID, Code string }
}

// Last returns the last result, or "".
func (r Report) Last() string {
	if len(r.Results) == 0 {
		return ""
	}
	return r.Results[len(r.Results)-1]
}

func ScriptBody(steps []Step) []byte {
	return JSON(map[string]any{"steps": append([]Step{}, steps...)})
}

// JSON encodes a value that is known to have an encoding.
func JSON(value any) []byte {
	b, err := json.Marshal(value)
	if err != nil {
		panic(err)
	}
	return b
}

func WriteResponse(n int) Step { return Op("write").With("n", n) }
