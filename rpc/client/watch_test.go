package client

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// A slow consumer, such as a pager, must not use up the time that Watch has to resume its stream.
func TestSlowCallbackDoesNotExpireWatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &watch{req: &pb.WatchRequest{}, f: func(*pb.WatchEvent) error { return sleep(t.Context(), time.Hour) }}
		if err := w.deliver(&pb.WatchEvent{Token: "1"}); err != nil || time.Since(w.lastEvent) > 0 {
			t.Errorf("idle for %s after an event, error %v", time.Since(w.lastEvent), err)
		}
	})
}
