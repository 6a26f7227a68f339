package statements

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/strictjson"
)

// Limits of a payload. Its total size is limited by fsm.MaxPayloadBytes.
const (
	MaxStatements = 64       // per payload
	MaxSQLBytes   = 16 << 10 // per statement
	MaxArgs       = 256      // per statement
)

// Statement is one statement of a branch.
type Statement struct {
	SQL  string
	Args []any  // string, int64, uint64 (above the range of int64), bool, []byte or nil
	Rows *int64 // the number of rows it must affect or return; nil means any
}

type payload struct {
	Statements []statement `json:"statements"`
}

// statement is a Statement as JSON.
type statement struct {
	SQL  string `json:"sql"`
	Args []arg  `json:"args"`
	Rows *int64 `json:"rows"`
}

// Parse decodes and validates a payload. An error is a *fsm.FieldError or an *UnsupportedError.
func Parse(text []byte) ([]Statement, error) {
	var p payload
	if err := strictjson.Unmarshal("payload", text, fsm.MaxPayloadBytes, &p); err != nil {
		return nil, err
	}
	if n := len(p.Statements); n == 0 || n > MaxStatements {
		return nil, &fsm.FieldError{Field: "statements", Limit: fmt.Sprintf("1 to %d statements", MaxStatements), Got: fmt.Sprint(n)}
	}
	list := make([]Statement, len(p.Statements))
	for i, s := range p.Statements {
		path := fmt.Sprintf("statements[%d].", i)
		switch {
		case len(s.Args) > MaxArgs:
			return nil, &fsm.FieldError{Field: path + "args", Limit: fmt.Sprintf("at most %d arguments per statement", MaxArgs), Got: fmt.Sprint(len(s.Args))}
		case s.Rows != nil && *s.Rows < 0:
			return nil, &fsm.FieldError{Field: path + "rows", Limit: "0 or more", Got: fmt.Sprint(*s.Rows)}
		}
		if err := checkSQL(path+"sql", s.SQL); err != nil {
			return nil, err
		}
		list[i] = Statement{SQL: s.SQL, Rows: s.Rows}
		for _, a := range s.Args {
			list[i].Args = append(list[i].Args, a.value)
		}
	}
	return list, nil
}

func checkSQL(field, sql string) error {
	switch {
	case sql == "" || len(sql) > MaxSQLBytes:
		return &fsm.FieldError{Field: field, Limit: fmt.Sprintf("1 to %d bytes", MaxSQLBytes), Got: fmt.Sprintf("%d bytes", len(sql))}
	case strings.ContainsRune(sql, 0):
		return &fsm.FieldError{Field: field, Limit: "no zero byte", Got: "one"}
	}
	return Check(field, sql)
}

// arg is an argument as JSON.
type arg struct{ value any }

// JSONLimit describes the valid arguments in error messages.
func (arg) JSONLimit() string {
	return `a string, a 64-bit integer (write a decimal as a string), true, false, null or {"base64": "…"}`
}

// UnmarshalJSONFrom reads an argument.
func (a *arg) UnmarshalJSONFrom(d *jsontext.Decoder) (err error) {
	switch kind := d.PeekKind(); kind {
	case '{':
		var bytes struct {
			Base64 *[]byte `json:"base64"`
		}
		if err := json.UnmarshalDecode(d, &bytes); err != nil {
			return err
		}
		if bytes.Base64 == nil {
			return &json.SemanticError{JSONKind: kind}
		}
		a.value = *bytes.Base64
	case '0':
		number, err := d.ReadValue()
		if err != nil {
			return err
		}
		if a.value, err = strconv.ParseInt(string(number), 10, 64); err == nil {
			return nil
		}
		if a.value, err = strconv.ParseUint(string(number), 10, 64); err != nil {
			return &json.SemanticError{JSONKind: kind, JSONValue: number.Clone()}
		}
	case '[':
		return &json.SemanticError{JSONKind: kind}
	case 'n':
		return d.SkipValue()
	default: // a string, true or false
		return json.UnmarshalDecode(d, &a.value)
	}
	return nil
}
