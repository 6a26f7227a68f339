package myschema

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha1"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
)

// The authentication plugins whose hashes this package can compute.
const (
	nativePassword = "mysql_native_password"
	cachingSHA2    = "caching_sha2_password"
)

// identified returns the clause of CREATE USER that sets the agent's password. It uses a hash if the server accepts one,
// because MariaDB writes the statement to its binary log and general log as it was sent.
func (p *planner) identified(ctx context.Context) (string, error) {
	password := p.options.AgentPassword
	plugin, err := p.defaultPlugin(ctx)
	if err != nil {
		return "", err
	}
	refusesHashes, err := p.refusesHashes(ctx)
	if err != nil {
		return "", err
	}

	switch {
	case refusesHashes:
		p.Warn("the server validates passwords and refuses a hash (strict_password_validation), so the agent's password is sent in clear. " +
			"The binary log and the general log will have it: restrict who may read them")
	case plugin == nativePassword:
		return fmt.Sprintf("IDENTIFIED WITH %s AS '%s'", plugin, nativeHash(password)), nil
	case plugin == cachingSHA2:
		return fmt.Sprintf("IDENTIFIED WITH %s AS '%s'", plugin, cachingSHA2Hash(password)), nil
	default:
		p.Warn("setup cannot compute a hash for the server's authentication plugin %s, so the agent's password is sent in clear", plugin)
	}
	return "IDENTIFIED BY '" + strings.NewReplacer(`\`, `\\`, `'`, `''`).Replace(password) + "'", nil
}

// defaultPlugin returns the plugin that IDENTIFIED BY would use.
func (p *planner) defaultPlugin(ctx context.Context) (string, error) {
	if p.server.MariaDB {
		return nativePassword, nil
	}

	// The policy lists factors. The first is PLUGIN, *:PLUGIN, or * for the default.
	variables, err := pairs(ctx, p.conn, "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('authentication_policy', 'default_authentication_plugin')")
	factor, _, _ := strings.Cut(variables["authentication_policy"], ",")
	return cmp.Or(strings.Trim(factor, "*: "), variables["default_authentication_plugin"], cachingSHA2), err
}

// refusesHashes reports whether a plugin of MariaDB must see every new password.
func (p *planner) refusesHashes(ctx context.Context) (refuses bool, err error) {
	if p.server.MariaDB {
		err = p.conn.QueryRowContext(ctx, "SELECT @@strict_password_validation AND EXISTS (SELECT 1 FROM information_schema.plugins"+
			" WHERE plugin_type = 'PASSWORD VALIDATION' AND plugin_status = 'ACTIVE')").Scan(&refuses)
	}
	return refuses, err
}

// nativeHash returns a password in the form that mysql_native_password stores.
func nativeHash(password string) string {
	once := sha1.Sum([]byte(password))
	return fmt.Sprintf("*%X", sha1.Sum(once[:]))
}

// cachingSHA2Hash returns a password in the form that caching_sha2_password stores. That is SHA-crypt
// (https://www.akkadia.org/drepper/SHA-crypt.txt) with a salt of 20 bytes, which libraries for crypt(3) would cut to 16.
func cachingSHA2Hash(password string) string {
	const rounds = 5000 // the server's default
	key, salt := []byte(password), []byte(rand.Text()[:20])
	sum := func(parts ...[]byte) []byte {
		digest := sha256.Sum256(slices.Concat(parts...))
		return digest[:]
	}
	stretch := func(digest []byte, length int) []byte { return bytes.Repeat(digest, length/len(digest)+1)[:length] }

	// Steps 1 to 12 of the specification.
	alternate := sum(key, salt, key)
	input := slices.Concat(key, salt, stretch(alternate, len(key)))
	for bits := len(key); bits > 0; bits >>= 1 {
		if bits&1 == 1 {
			input = append(input, alternate...)
		} else {
			input = append(input, key...)
		}
	}
	digest := sum(input)

	// Steps 13 to 21.
	keySequence := stretch(sum(bytes.Repeat(key, len(key))), len(key))
	saltSequence := stretch(sum(bytes.Repeat(salt, 16+int(digest[0]))), len(salt))
	for round := range rounds {
		first := digest
		last := keySequence
		if round%2 == 1 {
			first, last = last, first
		}
		var middle []byte
		if round%3 != 0 {
			middle = append(middle, saltSequence...)
		}
		if round%7 != 0 {
			middle = append(middle, keySequence...)
		}
		digest = sum(first, middle, last)
	}

	// Step 22: the bytes in this order, six bits at a time, starting with the lowest.
	const alphabet = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
	order := []int{20, 10, 0, 11, 1, 21, 2, 22, 12, 23, 13, 3, 14, 4, 24, 5, 25, 15, 26, 16, 6, 17, 7, 27, 8, 28, 18, 29, 19, 9, 30, 31}
	var text []byte
	for group := range slices.Chunk(order, 3) {
		bits := 0
		for i, index := range group {
			bits |= int(digest[index]) << (8 * i)
		}
		for range len(group) + 1 {
			text = append(text, alphabet[bits%64])
			bits = bits / 64
		}
	}
	return fmt.Sprintf("$A$%03X$%s%s", rounds/1000, salt, text)
}
