package wire

// A Secret is a signing key or a token. It is a function, because that is the only kind of value that neither fmt nor a
// reflection-based dumper can look into. fmt ignores the String method of an unexported field.
type Secret func() string

// NewSecret hides text.
func NewSecret(text string) Secret { return func() string { return text } }
