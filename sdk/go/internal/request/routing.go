package request

import (
	"context"
	"fmt"
	"reflect"
	"regexp"
	"strings"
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

// A routingValue is a value that the pool has read. It is recorded, because frameworks reuse their contexts.
type routingValue struct {
	key, value any
	content    any // of a held branch: a copy of what value points to, because frameworks reuse such objects too
}

// valuesRead returns the values so far.
func (c *routingContext) valuesRead(held bool) (values []routingValue) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, key := range c.keys {
		v := routingValue{key: key, value: c.Context.Value(key)}
		if isPlumbing(key) || isPlumbing(v.value) {
			continue
		}
		if held {
			v.content = content(v.value)
		}
		values = append(values, v)
	}
	return values
}

func content(value any) any {
	if v := reflect.ValueOf(value); v.Kind() == reflect.Pointer && !v.IsNil() {
		return v.Elem().Interface()
	}
	return value
}

// checkRouting fails the run if the pool might have handed out another kind of connection for ctx. The pool's hooks
// cannot run again instead: they expect a connection without a transaction, and may reset or replace it.
func (b *Branch) checkRouting(ctx context.Context) error {
	for _, read := range b.routing {
		then, now := read.value, ctx.Value(read.key)
		if isPlumbing(now) {
			continue
		}
		if b.hasEarlierCalls() {
			then, now = read.content, content(now)
		}

		if !reflect.DeepEqual(then, now) {
			return b.r.Fail(RollbackOnly(fmt.Sprintf("the pool sets up each database session from a value of the context (key %T), which has changed "+
				"since this transaction took its one connection; use one value in all statements and calls, or set the tenant with SET LOCAL", read.key), nil))
		}
	}
	return nil
}

// plumbing matches the packages of cancellations, spans and loggers. Drivers read those from a context too, and they
// differ between statements without harm. One that is missing here causes an error, never wrong data.
var plumbing = regexp.MustCompile(`^(context|net$|net/http/httptrace|internal|log|runtime|go\.opentelemetry\.io|go\.opencensus\.io|go\.elastic\.co|go\.uber\.org/zap|` +
	`(github\.com|gopkg\.in)/(DataDog|getsentry|newrelic|opentracing|aws/aws-xray-sdk-go|go-logr|rs/zerolog|sirupsen))(/|$)`)

func isPlumbing(keyOrValue any) bool {
	t := reflect.TypeOf(keyOrValue)
	if t != nil && t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if t == nil || strings.HasSuffix(t.PkgPath(), "/baggage") { // applications pass tenants in OpenTelemetry's baggage
		return false
	}
	return t == reflect.TypeFor[key]() || plumbing.MatchString(t.PkgPath())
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
