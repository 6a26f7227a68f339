//go:build !linux

package main

import (
	"context"
	"errors"
	"time"
)

var errNeedsLinux = errors.New("delaying packets needs Linux")

func startDelayDevice(context.Context, func([]byte) time.Duration) { check(errNeedsLinux) }

func routeThroughDelayDevice(context.Context, bool) { check(errNeedsLinux) }
