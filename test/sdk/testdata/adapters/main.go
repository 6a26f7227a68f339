// This program uses every adapter module of the Go library. It commits one transaction, in which a gin service, two Echo
// services and a gRPC service each insert a row into the database of their name.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatecho"
	"github.com/concordat-tx/concordat/sdk/go/concordatecho5"
	"github.com/concordat-tx/concordat/sdk/go/concordatgin"
	"github.com/concordat-tx/concordat/sdk/go/concordatgrpc"
	"github.com/concordat-tx/concordat/sdk/go/concordatotel"
	"github.com/concordat-tx/concordat/sdk/go/concordatpgx"
	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/labstack/echo/v4"
	echo5 "github.com/labstack/echo/v5"
	"go.opentelemetry.io/otel"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
)

func main() {
	urls := []string{serveGin(), serveEcho(), serveEcho5()}
	rpc := serveGRPC()
	web := &http.Client{Transport: concordat.Transport(nil)}

	client := must(concordat.NewClient(concordat.Config{Tracer: concordatotel.Tracer(otel.GetTracerProvider())}))
	defer client.Close()
	must(client.Transaction(context.Background(), func(ctx context.Context) error {
		for _, url := range urls {
			resp := must(web.Do(must(http.NewRequestWithContext(ctx, http.MethodPost, url+"/rows", nil))))
			resp.Body.Close()
			if resp.StatusCode != http.StatusOK {
				return fmt.Errorf("%s: %s", url, resp.Status)
			}
		}
		_, err := rpc.Check(ctx, &health.HealthCheckRequest{})
		return err
	}))
}

// inserter inserts a row into its database.
type inserter struct {
	health.UnimplementedHealthServer
	db *concordatpgx.Pool
}

func (i inserter) insert(ctx context.Context) { must(i.db.Exec(ctx, "INSERT INTO calls VALUES (1)")) }

func (i inserter) Check(ctx context.Context, _ *health.HealthCheckRequest) (*health.HealthCheckResponse, error) {
	i.insert(ctx)
	return &health.HealthCheckResponse{}, nil
}

func newService(name, route string) (*concordat.Service, inserter) {
	routes := map[string]concordat.Route{route: {Incoming: concordat.Require}}
	pool := must(pgxpool.New(context.Background(), os.Getenv("DSN_"+name)))
	return must(concordat.NewService(concordat.ServiceConfig{Name: name, Routes: routes})), inserter{db: concordatpgx.Wrap(pool)}
}

func serveGin() string {
	service, rows := newService("gin", "POST /rows")
	router := gin.New()
	router.Use(concordatgin.ReportErrors)
	router.POST("/rows", func(c *gin.Context) { rows.insert(c.Request.Context()) })
	return httptest.NewServer(service.Middleware(router)).URL
}

func serveEcho() string {
	service, rows := newService("echo", "POST /rows")
	e := echo.New()
	e.Use(echo.WrapMiddleware(service.Middleware))
	concordatecho.ReportErrors(e)
	e.POST("/rows", func(c echo.Context) error {
		rows.insert(c.Request().Context())
		return c.NoContent(http.StatusOK)
	})
	return httptest.NewServer(e).URL
}

func serveEcho5() string {
	service, rows := newService("echo5", "POST /rows")
	e := echo5.New()
	e.Use(echo5.WrapMiddleware(service.Middleware))
	concordatecho5.ReportErrors(e)
	e.POST("/rows", func(c *echo5.Context) error {
		rows.insert(c.Request().Context())
		return c.NoContent(http.StatusOK)
	})
	return httptest.NewServer(e).URL
}

func serveGRPC() health.HealthClient {
	service, rows := newService("grpc", health.Health_Check_FullMethodName)
	server := grpc.NewServer(concordatgrpc.ServerOptions(service)...)
	health.RegisterHealthServer(server, rows)
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go func() { log.Fatal(server.Serve(listener)) }()

	options := append(concordatgrpc.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	return health.NewHealthClient(must(grpc.NewClient(listener.Addr().String(), options...)))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
