// Package concordatgin lets gin handlers take part in Concordat transactions.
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
	"github.com/concordat-tx/concordat/sdk/go/adapter"
)

// ReportErrors is a middleware that rolls back a request after a panic or c.Error. If a handler writes a success status
// and then fails, gin leaves the status unchanged, so Concordat's middleware cannot detect such failures by itself.
//
// Add it before the routes and after the recovery middleware, which would otherwise hide panics from it. If one of
// gin's recovery middlewares comes later, transactional requests cannot commit. A custom recovery middleware that comes
// later must call c.Error or set a status of 400 or higher.
func ReportErrors(c *gin.Context) {
	ctx := c.Request.Context()
	inTransaction := concordat.InTransaction(ctx)
	if inTransaction && recoveryFollows(c.HandlerNames()) {
		// Skip WatchHandler. Concordat's middleware then treats this adapter as missing, refuses to commit, and returns
		// an error that explains the correct order.
		return
	}

	failed := adapter.WatchHandler(ctx, c.FullPath())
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

// recoveryFollows reports whether one of gin's recovery middlewares follows the last ReportErrors in a handler chain.
// It recognizes them by name, since they are all closures created by gin.CustomRecoveryWithWriter.
func recoveryFollows(handlers []string) (follows bool) {
	adapterSeen := false
	for _, name := range handlers {
		switch {
		case strings.HasSuffix(name, "/concordatgin.ReportErrors"):
			adapterSeen = true
			follows = false
		case strings.Contains(name, ".CustomRecoveryWithWriter."):
			follows = adapterSeen
		}
	}
	return follows
}

// watchedWriter reports a failure if the handler sets an error status after the response has been written.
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
