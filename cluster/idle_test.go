package cluster

import (
	"testing"
	"time"
)

// An idle leader sends each follower about 7 heartbeats a second, and little else.
func TestIdleClusterIsQuiet(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *testCluster) {
		const seconds, limit = 20, 20
		before := c.writes.Load()
		<-time.After(seconds * time.Second)
		if perSecond := (c.writes.Load() - before) / seconds; perSecond > limit {
			t.Errorf("the nodes send %d requests a second, want at most %d", perSecond, limit)
		}
	})
}

// Followers learn of the last commit without waiting for Raft's CommitTimeout, also after a restart.
func TestFollowersLearnOfCommits(t *testing.T) {
	withCluster(t, 5, func(t *testing.T, c *testCluster) {
		convergesWithin := func(limit time.Duration, event string) {
			start := time.Now()
			if c.converged(); time.Since(start) > limit {
				t.Errorf("the followers lag for %v after %s, want at most %v", time.Since(start), event, limit)
			}
		}
		for range 5 {
			c.announceMany(2)
			convergesWithin(40*time.Millisecond, "a commit")
			follower := c.follower()
			c.kill(follower)
			c.start(follower)
			convergesWithin(400*time.Millisecond, "a restart") // the leader notices at its next heartbeat
		}
	})
}
