package load

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/concordat-tx/concordat/node/local"
)

// processVariable holds the Config of a client process.
const processVariable = "CONCORDAT_CHAOS_CLIENT"

// Environment returns the environment entry that makes Main run a client with cfg.
func Environment(cfg Config) (string, error) {
	b, err := json.Marshal(cfg)
	return processVariable + "=" + string(b), err
}

// Main runs a client until SIGTERM and exits if the process was started with Environment. Otherwise it returns
// immediately. Call it first in TestMain.
func Main() {
	text := os.Getenv(processVariable)
	if text == "" {
		return
	}
	local.ExitWithParent()
	var cfg Config
	err := json.Unmarshal([]byte(text), &cfg)
	if err == nil {
		ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
		err = Run(ctx, cfg)
		stop()
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(0)
}
