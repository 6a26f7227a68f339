package myschema

import (
	"errors"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/dsn"
)

func TestAnotherMachineNeedsAChoiceAboutTLS(t *testing.T) {
	for text, isRefused := range map[string]bool{
		"a@tcp(canary)/bank":                                              true,
		"a@tcp4(canary)/bank":                                             true,
		"a@tcp([fd00::5]:3306)/bank":                                      true,
		"a:?tls=false@tcp(canary)/bank":                                   true,
		"a@tcp(canary)/bank?tls=":                                         true,
		"a@tcp(canary)/bank?tls=preferred":                                true,
		"a@tcp(canary)/bank?tls=true&allowFallbackToPlaintext=true":       true,
		"a@tcp(canary)/bank?ssl-ca=/ca.pem&allowFallbackToPlaintext=true": true,
		"mysql://a@canary/bank":                                           true,
		"mariadb://a@canary/bank?ssl-mode=PREFERRED":                      true,
		"mysql+pymysql://a@canary/bank?ssl_disabled=False":                true,

		"a@tcp(canary)/bank?tls=true":                     false,
		"a@tcp(canary)/bank?tls=skip-verify":              false,
		"a@tcp(canary)/bank?tls=false":                    false,
		"a@tcp(canary)/bank?tls=0":                        false,
		"a@tcp(canary)/bank?ssl-ca=/ca.pem":               false,
		"mysql://a@canary/bank?ssl-mode=DISABLED":         false,
		"mysql://a@canary/bank?ssl-mode=REQUIRED":         false,
		"mysql+pymysql://a@canary/bank?ssl_ca=/ca.pem":    false,
		"mysql+pymysql://a@canary/bank?ssl_disabled=True": false,
		"mysql://a@canary/bank?unix_socket=/mysqld.sock":  false,
		"a@tcp(127.0.0.1)/bank?tls=preferred":             false,
		"a@tcp([::1]:3306)/bank":                          false,
		"a@tcp(:3306)/bank":                               false,
		"a@unix(mysqld.sock)/bank":                        false,
		"a@/bank":                                         false,
	} {
		_, err := ParseDSN(text, nil)
		if (err != nil) != isRefused || err != nil && (!errors.Is(err, dsn.ErrNoTLSChoice) || strings.Contains(err.Error(), "canary")) {
			t.Errorf("%s: want a refusal: %t, got %v", text, isRefused, err)
		}
	}
}
