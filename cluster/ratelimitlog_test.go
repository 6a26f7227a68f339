package cluster

import (
	"bytes"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
)

func TestRepeatedErrorsAreDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := &rateLimitedLogger{Logger: hclog.New(&hclog.LoggerOptions{Output: &out})}
		for range 50 {
			log.Error("failed to heartbeat to", "peer", "n2", "error", "refused")
		}
		log.Error("failed to heartbeat to", "peer", "n3", "error", "refused")
		<-time.After(errorInterval)
		log.Error("failed to heartbeat to", "peer", "n2", "error", "refused")
		if n2, n3 := strings.Count(out.String(), "n2"), strings.Count(out.String(), "n3"); n2 != 2 || n3 != 1 {
			t.Errorf("n2 is named %d times, n3 %d times, want 2 and 1:\n%s", n2, n3, out.String())
		}
	})
}
