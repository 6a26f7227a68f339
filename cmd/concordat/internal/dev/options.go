package dev

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/agentspec"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/subprocess"
	"github.com/concordat-tx/concordat/fsm"
)

// Options configure Run. Add supplies the participants.
type Options struct {
	Dir           string // empty for the default
	Port          uint16 // the first of three; 0 for free ones, which without a Command are those of the last start if possible
	OTLP          string // URL of a trace collector, or empty
	AllowSQL      bool
	TakeOver      bool
	Debug         bool
	MySQLPassword string // for DSNs without one

	// NodeLog must not share its level with Log, because Run changes it during startup.
	Log, NodeLog hclog.Logger

	// Command runs once everything is ready. If it is nil, Run serves the console and calls OnReady instead.
	Command *subprocess.Command
	OnReady func(Ready) error

	CommandSigningKeys string // the keys that the user has configured for Command; empty for a new key

	agents    []agentspec.Spec
	databases []devdb.Database // of those agents that have one
}

// Ready is what dev prints when it is ready.
type Ready struct {
	Env                 map[string]string `json:"env"`                  // The variables of an application: CONCORDAT_HTTP_NODES, CONCORDAT_CREDENTIALS, CONCORDAT_SIGNING_KEYS and CONCORDAT_DEBUG_TIMEOUTS, which is empty without --debug.
	Console             string            `json:"console"`              // A link that signs a browser in as operator/admin, any number of times, until this process ends.
	Nodes               string            `json:"nodes"`                // The gRPC address, for --nodes or CONCORDAT_NODES.
	OperatorCredentials string            `json:"operator_credentials"` // The file of operator/admin, for --credentials or CONCORDAT_OPERATOR_CREDENTIALS.
	CA                  string            `json:"ca"`                   // The file of the CA's certificate, for clients that have a token.
	CurlFile            string            `json:"-"`
}

// Add adds an agent for each value of the flag postgres, mysql or kv. Its errors do not quote a value, which may contain a password.
func (o *Options) Add(flag string, values []string) error {
	for _, value := range values {
		name, dsn, _ := strings.Cut(value, "=")
		switch {
		case flag == "kv" && fsm.CheckParticipant("", value) != nil:
			return errors.New("--kv must be a name of 1 to 64 characters from [a-z0-9-]")
		case flag != "kv" && (fsm.CheckParticipant("", name) != nil || dsn == ""):
			return fmt.Errorf("--%s must be NAME=DSN, where NAME consists of 1 to 64 characters from [a-z0-9-]", flag)
		case o.runs(name):
			return fmt.Errorf("--%s: two participants have the name %s", flag, name)
		}

		n := agentspec.Spec{Name: name, Log: o.Log.Named(name), AllowSQL: o.AllowSQL, MaxBranches: agentspec.DefaultMaxBranches}
		switch flag {
		case "postgres":
			n.Postgres = dsn
		case "mysql":
			n.MySQL = withDefaultPassword(dsn, o.MySQLPassword)
		}
		o.agents = append(o.agents, n)

		if flag != "kv" {
			db, err := devdb.Parse(name, n.Postgres, n.MySQL)
			if err != nil {
				return fmt.Errorf("--%s %s: %w", flag, name, err)
			}
			o.databases = append(o.databases, db)
		}
	}
	return nil
}

func (o *Options) runs(name string) bool {
	return slices.ContainsFunc(o.agents, func(n agentspec.Spec) bool { return n.Name == name })
}
