// Package codec implements the binary format of snapshots and participant journals. The format has no field
// names or types, so a value must be decoded by the function that encoded it.
package codec

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// ErrCorrupt is wrapped by errors about damaged data.
var ErrCorrupt = errors.New("corrupt")

// Coder encodes values or, if Reading is set, decodes them. One function thus defines both directions of a
// format.
type Coder struct {
	Buf     []byte // the output so far, or the remaining input
	Reading bool
	Err     error // the first error; decoding stops there
	// BetweenElements, if set, is called before each list element. It may flush or refill Buf.
	BetweenElements func()
}

// Corrupt stops decoding and sets Err, unless it is already set.
func (c *Coder) Corrupt(what string) {
	if c.Err == nil {
		c.Err = fmt.Errorf("%s: %w", what, ErrCorrupt)
	}
	c.Buf = nil
}

// Number encodes or decodes an integer as a varint.
func Number[T ~uint8 | ~uint32 | ~uint64 | ~int64](c *Coder, v *T) {
	if !c.Reading {
		c.Buf = binary.AppendUvarint(c.Buf, uint64(*v))
		return
	}
	x, n := binary.Uvarint(c.Buf)
	if n <= 0 || uint64(T(x)) != x {
		c.Corrupt("invalid number")
		return
	}
	*v, c.Buf = T(x), c.Buf[n:]
}

// Bool encodes or decodes a bool.
func (c *Coder) Bool(v *bool) {
	var n uint8
	if *v {
		n = 1
	}
	Number(c, &n)
	if c.Reading { // encoding must not write: a snapshot shares its values with the machine
		*v = n == 1
	}
}

// Raw encodes or decodes exactly len(v) bytes.
func (c *Coder) Raw(v []byte) {
	switch {
	case !c.Reading:
		c.Buf = append(c.Buf, v...)
	case len(v) > len(c.Buf):
		c.Corrupt("truncated bytes")
	default:
		c.Buf = c.Buf[copy(v, c.Buf):]
	}
}

// Text encodes or decodes a length-prefixed string or byte slice.
func Text[T string | []byte](c *Coder, v *T) {
	n := uint64(len(*v))
	Number(c, &n)
	switch {
	case !c.Reading:
		c.Buf = append(c.Buf, *v...)
	case n > uint64(len(c.Buf)):
		c.Corrupt("truncated string")
	case n > 0:
		*v, c.Buf = T(string(c.Buf[:n])), c.Buf[n:]
	}
}

// Optional encodes or decodes a pointer that may be nil.
func Optional[T any](c *Coder, v **T, value func(*Coder, *T)) {
	present := *v != nil
	if c.Bool(&present); !present {
		return
	}
	if c.Reading {
		*v = new(T)
	}
	value(c, *v)
}

// List encodes or decodes a slice.
func List[T any](c *Coder, items *[]T, item func(*Coder, *T)) {
	n := uint64(len(*items))
	Number(c, &n)
	for i := uint64(0); i < n && c.Err == nil; i++ {
		if c.BetweenElements != nil {
			c.BetweenElements()
		}
		if c.Reading {
			*items = append(*items, *new(T))
		}
		item(c, &(*items)[i])
	}
}

// Encode encodes v with the function value.
func Encode[T any](v *T, value func(*Coder, *T)) []byte {
	c := Coder{Buf: make([]byte, 0, 256)}
	value(&c, v)
	return c.Buf
}

// Decode decodes the output of Encode into v, which must be zero. Its errors wrap ErrCorrupt.
func Decode[T any](b []byte, v *T, value func(*Coder, *T)) error {
	c := Coder{Buf: b, Reading: true}
	value(&c, v)
	if len(c.Buf) > 0 {
		c.Corrupt("trailing bytes")
	}
	return c.Err
}
