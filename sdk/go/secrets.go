package concordat

import (
	"fmt"
	"slices"
)

// hidden is what a configuration prints in place of a secret.
const hidden = "(hidden)"

// The configurations keep their secrets from JSON loggers with struct tags. A MarshalJSON method would be promoted to
// every struct that embeds one, and replace that struct's own fields.

// These types have the fields of the configurations, but not their methods.
type (
	printableConfig        Config
	printableServiceConfig ServiceConfig
)

func (c Config) printable() printableConfig {
	if c.Token != "" {
		c.Token = hidden
	}
	c.SigningKeys = slices.Repeat([]string{hidden}, len(c.SigningKeys))
	return printableConfig(c)
}

// Format implements [fmt.Formatter]. It hides the token and the signing keys.
func (c Config) Format(f fmt.State, verb rune) {
	fmt.Fprintf(f, fmt.FormatString(f, verb), c.printable())
}

func (c ServiceConfig) printable() printableServiceConfig {
	c.SigningKeys = slices.Repeat([]string{hidden}, len(c.SigningKeys))
	return printableServiceConfig(c)
}

// Format implements [fmt.Formatter]. It hides the signing keys.
func (c ServiceConfig) Format(f fmt.State, verb rune) {
	fmt.Fprintf(f, fmt.FormatString(f, verb), c.printable())
}
