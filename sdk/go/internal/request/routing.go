package request

import (
	"context"
	"fmt"
	"reflect"
	"regexp"
	"sync"
)

// routingContext records the values that a pool reads while it hands out a connection. A connector or hook may choose a
// tenant from them. A branch takes only one connection, so later work with other values would reach the wrong tenant.
type routingContext struct {
	context.Context

	mu   sync.Mutex
	keys []any
}

func (c *routingContext) Value(key any) any {
	c.mu.Lock()
	c.keys = append(c.keys, key)
	c.mu.Unlock()

	return c.Context.Value(key)
}

// keysRead returns the keys so far.
func (c *routingContext) keysRead() []any {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.keys
}

// checkRouting fails the run if the pool might have handed out another kind of connection for ctx.
func (b *Branch) checkRouting(ctx context.Context) error {
	for _, key := range b.routingKeys {
		then, now := b.connectCtx.Value(key), ctx.Value(key)
		if isPlumbing(key) || isPlumbing(then) || isPlumbing(now) {
			continue
		}

		if !reflect.DeepEqual(then, now) {
			return b.r.Fail(RollbackOnly(fmt.Sprintf("the pool sets up its connections from a value of the context (key %T), which has changed "+
				"since the request took its one connection; use one value in a request, or set the tenant with SET LOCAL", key), nil))
		}
	}
	return nil
}

// plumbing matches the packages of cancellations, spans and loggers. Drivers read those from a context too, and they
// differ between statements without harm. One that is missing here causes an error, never wrong data.
var plumbing = regexp.MustCompile(`^(context|net|internal|log|runtime|go\.opentelemetry\.io|go\.opencensus\.io|go\.elastic\.co|go\.uber\.org/zap|` +
	`(github\.com|gopkg\.in)/(DataDog|getsentry|newrelic|opentracing|aws/aws-xray-sdk-go|go-logr|rs/zerolog|sirupsen))(/|$)`)

func isPlumbing(keyOrValue any) bool {
	t := reflect.TypeOf(keyOrValue)
	if t != nil && t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t != nil && (t == reflect.TypeFor[key]() || plumbing.MatchString(t.PkgPath()))
}

// withValues ends with one context, and has the values of another.
type withValues struct {
	context.Context
	values context.Context
}

func (c withValues) Value(key any) any { return context.WithoutCancel(c.values).Value(key) }

// routing returns the context that the pool would have seen for this handle.
func (h *Handle) routing(ctx context.Context) context.Context {
	if h.AcquiredWith == nil {
		return ctx
	}
	return withValues{ctx, h.AcquiredWith}
}
