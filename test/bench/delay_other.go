//go:build !linux

package main

import (
	"context"
	"errors"
	"sync/atomic"
)

func delayLoopback(context.Context) *atomic.Int64 {
	return must[*atomic.Int64](nil, errors.New("delaying packets needs Linux"))
}
