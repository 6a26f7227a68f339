package sqldb

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestAgentsShareTheGrowthOfTheirServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := new(Servers).Context(t.Context())
		for i := range growthBurst {
			if !ServersOf(ctx).At("a").MayGrow() {
				t.Fatalf("session %d was refused", i)
			}
		}

		if ServersOf(ctx).At("a").MayGrow() {
			t.Error("another agent has exceeded the burst")
		}
		if !ServersOf(ctx).At("b").MayGrow() || !ServersOf(t.Context()).At("a").MayGrow() {
			t.Error("another server or process was limited too")
		}
		if time.Sleep(growthEvery); !ServersOf(ctx).At("a").MayGrow() {
			t.Error("the limit has outlasted its cause")
		}
	})
}

func TestDatabasesThatHangDelayTheOthersOnlyBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, start := ServersOf(t.Context()).At("a"), time.Now()
		open := func(want time.Duration) (done func()) {
			done, err := server.AwaitProbe(t.Context())
			if err != nil || time.Since(start) != want {
				t.Fatalf("opened after %s, want %s: %v", time.Since(start), want, err)
			}
			return done
		}

		for range 2 * maxProbing {
			open(0)()
		}
		for range maxProbing {
			defer open(0)()
		}
		open(slowProbe)()
	})
}

func TestSaturatedServerGrowsSlowlyUntilItRecovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := new(Servers).At("a")
		growthAfter := func(probe time.Duration) (sessions int) {
			done, _ := server.AwaitProbe(t.Context())
			time.Sleep(probe)
			done()
			for server.MayGrow() { // the burst
			}
			for time.Sleep(saturatedGrowthEvery); server.MayGrow(); {
				sessions++
			}
			return sessions
		}

		const usual = int(saturatedGrowthEvery / growthEvery)
		quick, slow := growthAfter(slowProbe/2), growthAfter(slowProbe)
		time.Sleep(saturatedFor)
		if recovered := growthAfter(0); quick != usual || slow != 1 || recovered != usual {
			t.Errorf("got %d, %d and %d sessions, want %d, 1 and %[4]d", quick, slow, recovered, usual)
		}
	})
}
