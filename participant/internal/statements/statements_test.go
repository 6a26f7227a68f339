package statements

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// vector returns an example of the stable JSON format. Once it is released, test/compat keeps it from changing.
func vector(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile("testdata/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(string(text))
}

func TestParse(t *testing.T) {
	got, err := Parse([]byte(" " + vector(t, "payload.json") + " "))
	one := int64(1)
	want := []Statement{
		{SQL: "update a set b = $1", Args: []Arg{{"x"}, {int64(-1 << 63)}, {uint64(1<<64 - 1)}, {[]byte{0, 255}}, {[]byte{}}, {true}, {nil}, {"\x00"}}, Rows: &one},
		{SQL: "SELECT 1", Args: []Arg{}},
	}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, %v", got, err)
	}
}

// refusal returns the message of err if that is a refusal with this code.
func refusal(err error, code pb.Reason_Code) string {
	if r, ok := errors.AsType[*resource.Refusal](err); ok && r.Code == code {
		return r.Message
	}
	return ""
}

func TestParseRefuses(t *testing.T) {
	sql := func(s string) string { return fmt.Sprintf(`{"statements":[{"sql":%q}]}`, s) }
	many := func(n int, what string) string { return strings.TrimSuffix(strings.Repeat(what+",", n), ",") }
	tests := map[string]struct{ payload, field string }{
		"nothing":          {"", "payload"},
		"no JSON":          {"{", "payload"},
		"bad UTF-8":        {"{\"statements\":[{\"sql\":\"SELECT '\xff'\"}]}", "statements[0].sql"},
		"two values":       {sql("SELECT 1") + "{}", "payload"},
		"a list":           {"[]", "payload"},
		"no statements":    {"{}", "statements"},
		"0 statements":     {`{"statements":[]}`, "statements"},
		"65 statements":    {`{"statements":[` + many(65, `{"sql":"SELECT 1"}`) + `]}`, "statements"},
		"another field":    {`{"statements":[{"sql":"SELECT 1"}],"ops":[]}`, "ops"},
		"a field too many": {`{"statements":[{"sql":"SELECT 1","row":1}]}`, "statements[0].row"},
		"a field twice":    {`{"statements":[{"sql":"SELECT 1","sql":"SELECT 2"}]}`, "statements[0].sql"},
		"no sql":           {`{"statements":[{"args":[]}]}`, "statements[0].sql"},
		"empty sql":        {sql(""), "statements[0].sql"},
		"long sql":         {sql("SELECT '" + strings.Repeat("x", MaxSQLBytes) + "'"), "statements[0].sql"},
		"a zero byte":      {`{"statements":[{"sql":"SELECT '\u0000'"}]}`, "statements[0].sql"},
		"half a character": {`{"statements":[{"sql":"SELECT 1","args":["a","\ud83d"]}]}`, "statements[0].args[1]"},
		"half in the sql":  {`{"statements":[{"sql":"SELECT '\ud83d'"}]}`, "statements[0].sql"},
		"no base64":        {`{"statements":[{"sql":"SELECT 1","args":[{"base64":"AP8"}]}]}`, "statements[0].args[0].base64"},
		"empty bytes":      {`{"statements":[{"sql":"SELECT 1","args":[{}]}]}`, "statements[0].args[0]"},
		"257 arguments":    {`{"statements":[{"sql":"SELECT 1","args":[` + many(257, "1") + `]}]}`, "statements[0].args"},
		"a float":          {`{"statements":[{"sql":"SELECT 1","args":[1,1.5]}]}`, "statements[0].args[1]"},
		"an exponent":      {`{"statements":[{"sql":"SELECT 1","args":[1e3]}]}`, "statements[0].args[0]"},
		"a large integer":  {`{"statements":[{"sql":"SELECT 1","args":[18446744073709551616]}]}`, "statements[0].args[0]"},
		"a list as arg":    {`{"statements":[{"sql":"SELECT 1","args":[[1]]}]}`, "statements[0].args[0]"},
		"an object as arg": {`{"statements":[{"sql":"SELECT 1","args":[{"a":1}]}]}`, "statements[0].args[0].a"},
		"negative rows":    {`{"statements":[{"sql":"SELECT 1","rows":-1}]}`, "statements[0].rows"},
		"rows as text":     {`{"statements":[{"sql":"SELECT 1","rows":"1"}]}`, "statements[0].rows"},
		"no rows":          {`{"statements":[{"sql":"SELECT 1","rows":null}]}`, "statements[0].rows"},
		"too large":        {sql("SELECT 1" + strings.Repeat(" ", fsm.MaxPayloadBytes)), "payload"},
	}
	for name, test := range tests {
		_, err := Parse([]byte(test.payload))
		if !strings.HasPrefix(refusal(err, pb.Reason_INVALID), test.field+": ") {
			t.Errorf("%s: %v, want an error about %s", name, err, test.field)
		}
	}
}

func TestFirstWord(t *testing.T) {
	for sql, hint := range map[string]string{
		"SELECT 1": "", " \n\tselect 1": "", "((SELECT 1))": "", "-- note\nUPDATE a SET b=1": "", "/* a */ /**/ DELETE FROM a": "",
		"With x AS (SELECT 1) SELECT 1": "", "# note\nREPLACE INTO a VALUES (1)": "", "values(1)": "", "CALL f()": "", "-- note\r\nSELECT 1": "", "/* a/ */ SELECT 1": "", "TABLE a": "",
		"COMMIT": hintControl, "commit;": hintControl, "/**/COMMIT": hintControl, "--\nCOMMIT": hintControl, "BEGIN": hintControl,
		"PREPARE TRANSACTION 'a'": hintControl, "XA START 'a'": hintControl, "(COMMIT)": hintControl, "SAVEPOINT a": hintControl,
		"START TRANSACTION": hintControl, "create temp table a (b int)": hintSchema, "TRUNCATE a": hintSchema, "DROP TABLE a": hintSchema,
		"LOCK TABLES a WRITE": hintLock, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE": hintSession, "NOTIFY a": hintSession,
		"DO $$BEGIN COMMIT; END$$": hintOther, "COPY a FROM STDIN": hintOther, "LOAD DATA INFILE 'a'": hintOther, "SELECTED": hintOther,
		"": hintOther, "-- only a note": hintOther, "/* open SELECT 1": hintOther, ";SELECT 1": hintOther, "1": hintOther, "ＣOMMIT": hintOther,
		"/*!50000 COMMIT */": hintComment, "/* /* */ SET a= -- */\nVALUES(1)": hintComment, "/* a /* b */ */ DELETE FROM a": hintComment, "/* a */ /*M!100 COMMIT */ SELECT 1": hintComment,
	} {
		err := Check("f", sql)
		if (err == nil) != (hint == "") || !strings.HasSuffix(refusal(err, pb.Reason_UNSUPPORTED), hint) {
			t.Errorf("%q: %v, want %q", sql, err, hint)
		}
	}
}

func TestResults(t *testing.T) {
	var none Results
	if b, err := none.Encode(); b != nil || err != nil {
		t.Errorf("no rows: %q, %v", b, err)
	}
	var r Results
	r.Open(0, []string{"id", `a "b" <c>`})
	for _, err := range []error{
		r.Row([]Value{Value("-9223372036854775808"), Text("x\n<席>\"")}),
		r.Row([]Value{Value("18446744073709551615"), nil}),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	r.Open(2, nil)
	if err := r.Row([]Value{Value("true"), Bytes([]byte{0, 255}), Text("1.50")}); err != nil {
		t.Fatal(err)
	}
	got, err := r.Encode()
	want := vector(t, "result.json")
	if err != nil || string(got) != want || !json.Valid(got) {
		t.Errorf("%s, %v", got, err)
	}
}

func TestResultsAreLimited(t *testing.T) {
	var r Results
	r.Open(0, []string{"a"})
	row := []Value{Text(strings.Repeat("x", 1000))}
	for n := 0; ; n++ {
		err := r.Row(row)
		if strings.HasPrefix(refusal(err, pb.Reason_INVALID), "statements[0]: result: ") && n >= 60 {
			break
		}
		if err != nil || n > 70 {
			t.Fatalf("row %d: %v", n, err)
		}
	}
	var last Results
	last.Open(0, nil)
	if err := last.Row([]Value{Text(strings.Repeat("x", fsm.MaxResultBytes-10))}); err != nil {
		t.Error(err)
	}
	if _, err := last.Encode(); err == nil {
		t.Error("Encode accepted a result that exceeds the limit once its JSON framing is added")
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(`{"statements":[{"sql":"SELECT $1","args":["a",1,null,true],"rows":1}]}`))
	f.Add([]byte(`{"statements":[{"sql":"/**/COMMIT"}]}`))
	f.Fuzz(func(t *testing.T, payload []byte) {
		if list, err := Parse(payload); (err == nil) != (len(list) > 0) {
			t.Fatalf("%v, %v", list, err)
		}
	})
}

func TestJournalTablesAreRejected(t *testing.T) {
	for _, sql := range []string{
		"DELETE FROM concordat.entry", `SELECT * FROM "concordat" . "participant"`, "update Concordat.Overlay set body = null",
		"DELETE FROM concordat_entry", "SELECT * FROM bank.`concordat_overlay`", "WITH x AS (SELECT 1) DELETE FROM concordat.entry",
	} {
		if err := Check("sql", sql); refusal(err, pb.Reason_UNSUPPORTED) == "" {
			t.Errorf("%s: %v", sql, err)
		}
	}
	for _, sql := range []string{"SELECT * FROM entry", "SELECT concordat FROM entry", "SELECT * FROM concordat_entries", "SELECT * FROM myconcordat.entry"} {
		if err := Check("sql", sql); err != nil {
			t.Errorf("%s: %v", sql, err)
		}
	}
}
