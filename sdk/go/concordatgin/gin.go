// Package concordatgin lets the handlers of gin take part in the transactions of package concordat.
//
//	router := gin.Default()
//	router.Use(concordatgin.ReportErrors)
//	http.ListenAndServe(":8080", service.Middleware(router))
//
// Pass c.Request.Context() to statements and calls, not c.
package concordatgin

import (
	"net/http"
	"strings"

	"github.com/gin-gonic/gin"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// ReportErrors is a middleware that rolls a request back after a panic or c.Error. gin keeps a successful status if the
// handler fails after it has written one, so the middleware of package concordat cannot see that failure by itself.
//
// Add it before the routes, and after the recovery, which would otherwise hide a panic from it. If one of gin's own
// recoveries comes later, a request cannot commit in a transaction. A later recovery that you have written
// yourself must call c.Error, or set a status of 400 or more.
func ReportErrors(c *gin.Context) {
	ctx := c.Request.Context()
	inTransaction := concordat.InTransaction(ctx)
	if inTransaction && recoveryFollows(c.HandlerNames()) {
		return // the middleware refuses the commit of a handler that nobody watches, and names the right order
	}

	failed := concordat.WatchHandler(ctx, c.FullPath())
	if inTransaction {
		c.Writer = watchedWriter{c.Writer, failed}
	}

	returned := false
	defer func() {
		if !returned || len(c.Errors) > 0 {
			failed()
		}
	}()
	c.Next()
	returned = true
}

// recoveryFollows reports whether one of gin's recoveries comes after the last ReportErrors in a chain of handlers. They
// are all closures of gin.CustomRecoveryWithWriter.
func recoveryFollows(handlers []string) (follows bool) {
	adapterSeen := false
	for _, name := range handlers {
		switch {
		case strings.HasSuffix(name, "/concordatgin.ReportErrors"):
			adapterSeen, follows = true, false
		case strings.Contains(name, ".CustomRecoveryWithWriter."):
			follows = adapterSeen
		}
	}
	return follows
}

// watchedWriter reports an error status that comes too late to be sent.
type watchedWriter struct {
	gin.ResponseWriter
	failed func()
}

func (w watchedWriter) WriteHeader(status int) {
	if status >= http.StatusBadRequest && w.Written() {
		w.failed()
	}
	w.ResponseWriter.WriteHeader(status)
}

// Unwrap lets an [http.ResponseController] set deadlines.
func (w watchedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
