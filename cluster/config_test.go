package cluster

import (
	"errors"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/fsm"
)

func validConfig(t *testing.T) Config {
	cfg := DefaultConfig()
	cfg.NodeID = "n1"
	cfg.DataDir = t.TempDir()
	cfg.Listener = newNetwork().listen("")
	cfg.Logger = hclog.NewNullLogger()
	cfg.Peers = []Peer{{"n1", "127.0.0.1:1"}, {"n2", "127.0.0.1:2"}}
	return cfg
}

func TestDefaultsAreValid(t *testing.T) {
	cfg := validConfig(t)
	for range 2 {
		check(t, cfg.Validate())
		check(t, raft.ValidateConfig(cfg.raftConfig(cfg.NodeID)))
		cfg.WideArea()
	}
}

func TestValidateNamesTheField(t *testing.T) {
	for _, tc := range []struct {
		field  string
		change func(*Config)
	}{
		{"id", func(c *Config) { c.NodeID = "" }},
		{"id", func(c *Config) { c.NodeID = "n 1" }},
		{"data directory", func(c *Config) { c.DataDir = "" }},
		{"peers", func(c *Config) { c.Peers = nil }},
		{"peers", func(c *Config) { c.Peers = c.Peers[1:] }},
		{"peers", func(c *Config) { c.Peers = append(c.Peers, c.Peers[0]) }},
		{"peers", func(c *Config) { c.Peers[1].Address = c.Peers[0].Address }},
		{"peers", func(c *Config) { c.Peers[1].Address = "no port" }},
		{"peers", func(c *Config) { c.Peers[1].ID = "../../etc" }},
		{"heartbeat", func(c *Config) { c.Heartbeat = 0 }},
		{"election", func(c *Config) { c.Election = c.Heartbeat - 1 }},
		{"snapshot interval", func(c *Config) { c.SnapshotInterval = 0 }},
		{"snapshot threshold", func(c *Config) { c.SnapshotThreshold = 0 }},
		{"trailing logs", func(c *Config) { c.TrailingLogs = 2*maxInFlight - 1 }},
	} {
		t.Run(tc.field, func(t *testing.T) {
			cfg := validConfig(t)
			tc.change(&cfg)
			_, err := Open(cfg)
			var field *fsm.FieldError
			if !errors.As(err, &field) || field.Field != tc.field {
				t.Errorf("error %v, should name %q", err, tc.field)
			}
		})
	}
}
