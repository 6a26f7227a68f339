package strictjson

import (
	"encoding/json"
	"errors"
	"reflect"
	"testing"
	"unicode/utf8"

	"github.com/concordat-tx/concordat/fsm"
)

type order struct {
	Lines []struct {
		Name  string `json:"name"`
		Count *int64 `json:"count"`
		Paid  bool   `json:"paid"`
	} `json:"lines"`
}

func TestUnmarshal(t *testing.T) {
	for text, want := range map[string]string{
		`{"lines":[{"name":"a\u00e9\ud83d\ude00","count":-9223372036854775808,"paid":true}]}`: "",
		`{"lines":[{"name":1}]}`:                    "lines[0].name: expected a string, got a number",
		`{"lines":[{},{"count":1.0}]}`:              "lines[1].count: expected " + limits[reflect.Int64] + ", got 1.0",
		`{"lines":[{"count":9223372036854775808}]}`: "lines[0].count: expected " + limits[reflect.Int64] + ", got 9223372036854775808",
		`{"lines":[{"count":null}]}`:                "lines[0].count: expected " + limits[reflect.Int64] + ", got null",
		`{"lines":[{"paid":"yes"}]}`:                "lines[0].paid: expected true or false, got a string",
		`{"lines":[{"price":1}]}`:                   "lines[0].price: expected one of name, count, paid, got an unknown field",
		`{"lines":[{"name":"a","name":"b"}]}`:       "lines[0].name: expected a unique field name, got a duplicate",
		`{"lines":[{"name":"a","n\u0061me":"b"}]}`:  "lines[0].name: expected a unique field name, got a duplicate",
		`{"lines":{}}`:                              "lines: expected a list, got an object",
		`[]`:                                        "order: expected an object, got a list",
		`null`:                                      "order: expected an object, got null",
		``:                                          "order: expected 1 to 100 bytes of JSON, got 0 bytes",
		`{"lines":[]}{}`:                            "order: expected valid JSON, got invalid character '{' after top-level value (at byte 12)",
		`{"lines":[{"name":"\ud83d"}]}`:             "lines[0].name: expected valid JSON, got invalid surrogate pair `\\ud83d\"}]}` in string (at byte 19)",
		"{\"lines\":[{\"name\":\"\xff\"}]}":         "lines[0].name: expected valid JSON, got invalid UTF-8 (at byte 19)",
	} {
		var o order
		err := Unmarshal("order", []byte(text), 100, &o)
		if got := ""; err != nil {
			if got = err.Error(); got != want {
				t.Errorf("%s:\n got %s\nwant %s", text, got, want)
			}
		} else if want != "" {
			t.Errorf("%s: accepted, want %s", text, want)
		}
	}
}

// Accepted input is valid JSON, and every error names a field.
func FuzzCheck(f *testing.F) {
	for _, s := range []string{`{"a":[1,-0.5e3,"b\n",true,null,{"c":1}],"a":2}`, `{"":""}`, "[\"\u2028\"]", `"\ud83d"`, "[[[["} {
		f.Add([]byte(s))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		err := Check("whole", data)
		if err == nil && (!utf8.Valid(data) || !json.Valid(data)) {
			t.Errorf("%q is accepted", data)
		}
		if fe, ok := errors.AsType[*fsm.FieldError](err); err != nil && (!ok || fe.Field == "" && len(data) > 0 || len(fe.Error()) > 512) {
			t.Errorf("%q: %v", data, err)
		}
	})
}
