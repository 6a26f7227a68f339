package sqldb

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestLogins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l Logins
		wantAfter := func(d time.Duration, want error) {
			t.Helper()
			<-time.After(d)
			if got := l.Problem(); got != want {
				t.Errorf("got %v, want %v", got, want)
			}
		}
		refused := errors.New("refused")

		l.Begin()(refused)
		wantAfter(time.Second, nil)
		wantAfter(time.Second, refused)

		overtaken := l.Begin()
		l.Begin()(nil)
		overtaken(refused)
		wantAfter(time.Minute, nil)

		// Only the first slow login is a problem. Otherwise the leader would go from one agent to the next for ever.
		slow := l.Begin()
		wantAfter(4*time.Second, errLoginHangs)
		slow(nil)
		l.Begin()
		wantAfter(8*time.Second, nil)
		wantAfter(4*time.Second, errLoginHangs)
	})
}
