package dev

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/subprocess"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
)

func TestDefaultPassword(t *testing.T) {
	const password = "p@ss:/word"
	for dsn, want := range map[string]string{
		"root@tcp(localhost)/bank":                password,
		"ann@example@unix(/sock)/bank":            password,
		"mysql://root@localhost/bank":             password,
		"mysql+pymysql://root:own@localhost/bank": "own",
		"root:own@tcp(localhost)/bank":            "own",
		"root:@tcp(localhost)/bank":               "",
	} {
		cfg, err := myschema.ParseDSN(withDefaultPassword(dsn, password), nil)
		if err != nil || cfg.Passwd != want {
			t.Errorf("%s: got %+v, %v; want the password %q", dsn, cfg, err, want)
		}
	}
}

func TestOnlyACommandLimitsTheWaitForADatabase(t *testing.T) {
	for flag, dsn := range map[string]string{"postgres": "postgres://ann@127.0.0.1:1/shop", "mysql": "ann@tcp(127.0.0.1:1)/shop"} {
		const untilCtrlC = 2 * startTimeout
		for command, want := range map[*subprocess.Command]time.Duration{{}: startTimeout, nil: untilCtrlC} {
			synctest.Test(t, func(t *testing.T) {
				d := &dev{Options: Options{Log: hclog.NewNullLogger(), Command: command}}
				if err := d.Add(flag, []string{"shop=" + dsn}); err != nil {
					t.Fatal(err)
				}
				ctx, interrupt := context.WithCancel(t.Context())
				defer time.AfterFunc(untilCtrlC, interrupt).Stop()

				start := time.Now()
				err := d.checkData(ctx, d.agents[0])
				if gaveUp := strings.Contains(fmt.Sprint(err), "the command was not started"); time.Since(start) != want || gaveUp != (command != nil) {
					t.Errorf("%s: after %s instead of %s: %v", flag, time.Since(start), want, err)
				}
			})
		}
	}
}
