package sqltext

import (
	"hash/maphash"
	"slices"
)

// A Shape identifies the texts that differ only in comments, constants, and the lengths of their lists of values.
type Shape uint64

var (
	shapeSeed = maphash.MakeSeed()
	anyValue  = token{symbol, "?"}
)

// Shape returns the shape of the statements.
func (t Traits) Shape() Shape {
	var hash maphash.Hash
	hash.SetSeed(shapeSeed)
	for _, ts := range t.statements {
		for _, token := range ts.withoutValues() {
			_ = hash.WriteByte(byte(token.kind))
			_, _ = hash.WriteString(token.text)
		}
	}
	return Shape(hash.Sum64())
}

// withoutValues replaces each constant or parameter with anyValue, and reduces each list of values or rows to one.
func (ts tokens) withoutValues() tokens {
	row := tokens{{symbol, "("}, anyValue, {symbol, ")"}}
	result := make(tokens, 0, len(ts))
	for _, t := range ts {
		if t.isConstant() {
			t = anyValue
			if result.at(len(result) - 1).is("-") {
				result = result[:len(result)-1]
			}
		}
		result = append(result, t)

		switch n := len(result); {
		case t == anyValue && result.at(n-2).is(",", ".") && result.at(n-3) == anyValue: // the dot is a decimal point
			result = result[:n-2]
		case t.is(")") && n >= 7 && result[n-4].is(",") && slices.Equal(result[n-3:], row) && slices.Equal(result[n-7:n-4], row):
			result = result[:n-4]
		}
	}
	return result
}

func (t token) isConstant() bool {
	return t.kind == literal || t.kind == parameter || t.kind == word && isDigit(t.text[0]) || t.is("?", "null", "true", "false")
}
