package concordat

import (
	"fmt"
	"slices"
)

// hidden is what a configuration prints in place of a secret.
const hidden = "(hidden)"

// Format implements [fmt.Formatter]. It hides the token and the signing keys, which also have no JSON form.
func (c Config) Format(f fmt.State, verb rune) {
	type config Config // without this method
	if c.Token != "" {
		c.Token = hidden
	}
	c.SigningKeys = slices.Repeat([]string{hidden}, len(c.SigningKeys))
	fmt.Fprintf(f, fmt.FormatString(f, verb), config(c))
}

// Format implements [fmt.Formatter]. It hides the signing keys, which also have no JSON form.
func (c ServiceConfig) Format(f fmt.State, verb rune) {
	type config ServiceConfig // without this method
	c.SigningKeys = slices.Repeat([]string{hidden}, len(c.SigningKeys))
	fmt.Fprintf(f, fmt.FormatString(f, verb), config(c))
}
