package sqlbranch

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestInterruptedCheckIsNotPassed(t *testing.T) {
	errLockTimeout := errors.New("lock timeout")
	d := Diagnosis{IsServerTimeout: func(err error) bool { return err == errLockTimeout }}
	ctx, expire := context.WithCancel(t.Context())

	// Like many real checks, this one records its result before it returns the error of its query.
	run := func(subject string, ok bool, query func() error) {
		d.Run(ctx, subject, func(f *Findings) error {
			f.Check(ok, pb.Finding_BROKEN, subject, "passed", "failed", "")
			return query()
		})
	}
	answered := func() error { return nil }
	run("healthy", true, answered)
	run("locked", true, func() error { return errLockTimeout })
	run("damaged", false, answered)
	run("slow", true, func() error { expire(); return ctx.Err() })
	run("last", true, answered)

	var got []string
	for _, f := range d.Findings {
		result, _, _ := strings.Cut(f.GetMessage(), ",")
		got = append(got, fmt.Sprint(f.GetLevel(), " ", f.GetSubject(), " ", result))
	}
	want := []string{"FINE healthy passed", "ADVICE locked was not checked", "BROKEN damaged failed", "ADVICE slow was not checked", "ADVICE last was not checked"}
	if d.Err != nil || !slices.Equal(got, want) {
		t.Errorf("got %q, %v; want %q", got, d.Err, want)
	}
}
