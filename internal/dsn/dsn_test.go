package dsn

import (
	"strings"
	"testing"
)

func TestForms(t *testing.T) {
	for postgres, forms := range map[bool]map[string]string{
		true: {
			"postgres://u:p@a:1,b:2/db?sslmode=require":       "postgres://u:p@a:1,b:2/db?sslmode=require",
			" postgresql://u:%20p%20@h/db\r\n":                "postgresql://u:%20p%20@h/db",
			"postgresql+psycopg2://u:p+q@h/db":                "postgresql://u:p+q@h/db",
			"PostgreSQL+psycopg_async:///db":                  "postgresql:///db",
			"postgresql+asyncpg://u@h/db?a=b&ssl=verify-full": "postgresql://u@h/db?a=b&sslmode=verify-full",
			"postgres://u:p?ssl=allow@h/db":                   "postgres://u:p?ssl=allow@h/db",
			`host=h password=p\ `:                             `host=h password=p\ `,
			"app.tenant=1 host=h":                             "app.tenant=1 host=h",
		},
		false: {
			"u: p @tcp(h:1)/db?tls=true\n":                           "u: p @tcp(h:1)/db?tls=true",
			"mysql:p@tcp(h)/db":                                      "mysql:p@tcp(h)/db",
			"mysql://u:p@h:1/db":                                     "u:p@tcp(h:1)/db",
			" MariaDB://u@h/db\r\n":                                  "u@tcp(h:3306)/db",
			"mysql://u:@[::1]/db":                                    "u:@tcp([::1]:3306)/db",
			"mysql+pymysql://u%40x:%20p%40%2F:+@h/a%20b%2F%3F":       "u@x: p@/:+@tcp(h:3306)/a%20b%2F%3F",
			"mariadb+mariadbconnector://u@/db?unix_socket=/run/s":    "u@unix(/run/s)/db",
			"mysql://u@localhost/db?socket=%2Frun%2Fs":               "u@unix(/run/s)/db",
			"mysql://u@h/db?charset=utf8mb4,utf8&connect_timeout=10": "u@tcp(h:3306)/db?charset=utf8mb4,utf8&timeout=10s",
			"mysql://u@h/db?loc=Europe/Paris&sql_mode='ANSI'":        "u@tcp(h:3306)/db?loc=Europe%2FParis&sql_mode=%27ANSI%27",
		},
	} {
		for text, want := range forms {
			if got, err := Normalize(text); got != want || err != nil || IsPostgres(text) != postgres {
				t.Errorf("%q became %q (error: %v, for PostgreSQL: %t), want %q", text, got, err, IsPostgres(text), want)
			}
		}
	}
}

func TestTLSIsNeverWeakened(t *testing.T) {
	for want, queries := range map[string][]string{
		"?tls=false":       {"ssl-mode=DISABLED", "ssl=false", "ssl_disabled=True", "tls=false"},
		"?tls=preferred":   {"ssl-mode=PREFERRED", "tls=preferred"},
		"?tls=skip-verify": {"ssl-mode=REQUIRED", "sslmode=require", "tls=skip-verify", "ssl_check_hostname=false", "ssl_mode=required&tls=false"},
		"?tls=true": {
			"ssl-mode=VERIFY_IDENTITY", "sslMode=VERIFY_CA", "ssl=true", "tls=true", "ssl_verify_cert=True", "ssl_verify_identity=1",
			"ssl%2Dmode=verify-full", "ssl-mode=VERIFY_CA&ssl-mode=DISABLED", "ssl_verify_cert=true&ssl_verify_identity=false",
		},
		"?ssl-ca=%2Fca.pem&tls=true": {"ssl-ca=/ca.pem", "ssl_ca=/ca.pem&ssl_check_hostname=false", "ssl-mode=REQUIRED&ssl-ca=/ca.pem"},
	} {
		for _, query := range queries {
			if got, err := Normalize("mysql://u@h:1/db?" + query); got != "u@tcp(h:1)/db"+want || err != nil {
				t.Errorf("%s became %q (error: %v), want %q", query, got, err, want)
			}
		}
	}
}

func TestMistakesAreRefusedWithoutThePassword(t *testing.T) {
	const valid = "mysql://u:canary@h/db"
	for want, texts := range map[string][]string{
		"option for TLS": {
			valid + "?ssl", valid + "?ssl-mode=canary", valid + "?ssl_cert=a&ssl_key=b", valid + "?sslaccept=strict", valid + "?useSSL=true",
			valid + "?tls-version=TLSv1.3", valid + `?ssl={"rejectUnauthorized":true}`, valid + "?verifyServerCertificate=true",
		},
		"cannot parse": {
			valid + "#?ssl=true", valid + "?a=b;ssl=true", "mysql://u:canary@tcp(h:1)/db", "mysql://u:canary@tcp(h)/db", "mysql://u:canary/db",
			"mysql://u:1#canary@h/db", "mysql://u:1?canary@h/db", "mysql://u:%xcanary@h/db", "mysql://u%3Acanary@h/db", "mysql://u:canary@a,b/db",
			valid + "?unix_socket=%40a",
		},
		"percent-encode the user": {"mysql://u:1/canary@h/db", "mysql://u:a@canary@h/db", "postgresql+psycopg://u:1/canary@h/db"},
		"keep sslmode":            {"postgresql+asyncpg://u:canary@h/db?sslmode=verify-full&ssl=disable"},
	} {
		for _, text := range texts {
			if _, err := Normalize(text); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "canary") {
				t.Errorf("%s: got %v, want %q", text, err, want)
			}
		}
	}
}
