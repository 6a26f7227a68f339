package statements

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"strconv"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/strictjson"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Limits of a payload. Its total size is limited by fsm.MaxPayloadBytes.
const (
	MaxStatements = 64       // per payload
	MaxSQLBytes   = 16 << 10 // per statement
	MaxArgs       = 256      // per statement
)

// Statement is one statement of a branch.
type Statement struct {
	SQL  string `json:"sql"`
	Args []Arg  `json:"args"`
	Rows *int64 `json:"rows"` // the number of rows it must affect or return; nil means any
}

// Parse decodes and validates a payload. An error is a *resource.Refusal.
func Parse(text []byte) ([]Statement, error) {
	var p struct {
		Statements []Statement `json:"statements"`
	}
	if err := strictjson.Unmarshal("payload", text, fsm.MaxPayloadBytes, &p); err != nil {
		return nil, abort.Errorf(pb.Reason_INVALID, "%v", err)
	}
	if n := len(p.Statements); n == 0 || n > MaxStatements {
		return nil, invalid("statements", fmt.Sprintf("1 to %d statements", MaxStatements), n)
	}
	for i, s := range p.Statements {
		if err := s.validate(fmt.Sprintf("statements[%d].", i)); err != nil {
			return nil, err
		}
	}
	return p.Statements, nil
}

func (s Statement) validate(path string) error {
	switch {
	case len(s.Args) > MaxArgs:
		return invalid(path+"args", fmt.Sprintf("at most %d arguments per statement", MaxArgs), len(s.Args))
	case s.Rows != nil && *s.Rows < 0:
		return invalid(path+"rows", "0 or more", *s.Rows)
	case s.SQL == "" || len(s.SQL) > MaxSQLBytes:
		return invalid(path+"sql", fmt.Sprintf("1 to %d bytes", MaxSQLBytes), fmt.Sprint(len(s.SQL), " bytes"))
	case strings.ContainsRune(s.SQL, 0):
		return invalid(path+"sql", "no zero byte", "one")
	}
	return Check(path+"sql", s.SQL)
}

func invalid(field, limit string, got any) error {
	return abort.Errorf(pb.Reason_INVALID, "%v", &fsm.FieldError{Field: field, Limit: limit, Got: fmt.Sprint(got)})
}

// CheckRows returns a *resource.Refusal unless s, the statement with index i, allows n affected or returned rows.
func (s Statement) CheckRows(i int, n int64) error {
	if s.Rows != nil && n != *s.Rows {
		return abort.Errorf(pb.Reason_CONDITION, "statements[%d].rows: %d expected, %d found", i, *s.Rows, n)
	}
	return nil
}

// Arg is an argument: a string, int64, uint64 (above the range of int64), bool, []byte or nil.
type Arg struct{ Value any }

// JSONLimit describes the valid arguments in error messages.
func (Arg) JSONLimit() string {
	return `a string, a 64-bit integer (write a decimal as a string), true, false, null or {"base64": "…"}`
}

// UnmarshalJSONFrom reads an argument.
func (a *Arg) UnmarshalJSONFrom(d *jsontext.Decoder) (err error) {
	switch kind := d.PeekKind(); kind {
	case '{':
		var object struct {
			Base64 *[]byte `json:"base64"`
		}
		if err := json.UnmarshalDecode(d, &object); err != nil {
			return err
		}
		if object.Base64 == nil {
			return &json.SemanticError{JSONKind: kind}
		}
		a.Value = *object.Base64
	case '0':
		number, err := d.ReadValue()
		if err != nil {
			return err
		}
		if a.Value, err = strconv.ParseInt(string(number), 10, 64); err == nil {
			return nil
		}
		if a.Value, err = strconv.ParseUint(string(number), 10, 64); err != nil {
			return &json.SemanticError{JSONKind: kind, JSONValue: number.Clone()}
		}
	case '[':
		return &json.SemanticError{JSONKind: kind}
	case 'n':
		return d.SkipValue()
	default: // a string, true or false
		return json.UnmarshalDecode(d, &a.Value)
	}
	return nil
}
