package kvop

import "strconv"

// Kind is the type of an operation.
type Kind uint8

// The operations.
const (
	// Get reads a key; its value is in the branch's result.
	Get Kind = iota + 1
	// Put sets a key to Value.
	Put
	// Delete removes a key if it exists.
	Delete
	// Append adds Values to the end of a list, which it creates if the key does not exist.
	Append
	// Add adds Delta to an integer, which is 0 if the key does not exist.
	Add
	// Check is a condition on a key: Equals or Exists.
	Check
)

var kindNames = [...]string{Get: "get", Put: "put", Delete: "delete", Append: "append", Add: "add", Check: "check"}

// String returns the operation's name in a payload.
func (k Kind) String() string {
	if int(k) < len(kindNames) && kindNames[k] != "" {
		return kindNames[k]
	}
	return "unknown"
}

// Writes reports whether the operation changes its key.
func (k Kind) Writes() bool { return k == Put || k == Delete || k == Append || k == Add }

// Op is one operation. Fields that do not apply to its kind are zero.
type Op struct {
	Kind     Kind
	Key      string
	Value    Value   // Put
	Values   []Value // Append: at least one, no lists
	Delta    int64   // Add
	Min, Max *int64  // Add: optional inclusive bounds of the sum
	Equals   *Value  // Check: exactly one of Equals and Exists
	Exists   *bool
}

// Limits of a payload and its result. The payload as a whole is limited by fsm.MaxPayloadBytes.
const (
	maxOps        = 256      // operations per payload
	MaxKeyBytes   = 1024     // a key, in UTF-8
	MaxValueBytes = 16 << 10 // a value in a payload, by Value.Size
)

// Encode returns the payload for ops without validating them. It is the inverse of Parse.
func Encode(ops []Op) []byte {
	return append(appendList([]byte(`{"ops":`), ops, Op.appendJSON), '}')
}

func (op Op) appendJSON(b []byte) []byte {
	b = append(b, `{"op":"`...)
	b = append(b, op.Kind.String()...)
	b = appendString(append(b, `","key":`...), op.Key)
	switch op.Kind {
	case Put:
		b = op.Value.AppendJSON(append(b, `,"value":`...))
	case Append:
		b = appendList(append(b, `,"values":`...), op.Values, Value.AppendJSON)
	case Add:
		b = strconv.AppendInt(append(b, `,"delta":`...), op.Delta, 10)
		if op.Min != nil {
			b = strconv.AppendInt(append(b, `,"min":`...), *op.Min, 10)
		}
		if op.Max != nil {
			b = strconv.AppendInt(append(b, `,"max":`...), *op.Max, 10)
		}
	case Check:
		if op.Equals != nil {
			b = op.Equals.AppendJSON(append(b, `,"equals":`...))
		}
		if op.Exists != nil {
			b = strconv.AppendBool(append(b, `,"exists":`...), *op.Exists)
		}
	}
	return append(b, '}')
}

// Result is the result of one Get. Value is zero if the key does not exist.
type Result struct {
	Key    string `json:"key"`
	Exists bool   `json:"exists"`
	Value  Value  `json:"value"`
}

// EncodeResults returns a branch's result, {"results": [{"key", "exists", "value"}…]}, or nil if results is empty.
// It does not check fsm.MaxResultBytes.
func EncodeResults(results []Result) []byte {
	if len(results) == 0 {
		return nil
	}
	return append(appendList([]byte(`{"results":`), results, Result.appendJSON), '}')
}

func (r Result) appendJSON(b []byte) []byte {
	b = appendString(append(b, `{"key":`...), r.Key)
	b = strconv.AppendBool(append(b, `,"exists":`...), r.Exists)
	if r.Exists {
		b = r.Value.AppendJSON(append(b, `,"value":`...))
	}
	return append(b, '}')
}
