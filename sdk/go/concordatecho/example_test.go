package concordatecho_test

import (
	"log"

	"github.com/labstack/echo/v4"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatecho"
)

func ExampleReportErrors() {
	service, err := concordat.NewService(concordat.ServiceConfig{Name: "stock", Routes: map[string]concordat.Route{
		"POST /take/{item}": {Incoming: concordat.Require},
	}})
	if err != nil {
		log.Fatal(err)
	}

	e := echo.New()
	e.Use(echo.WrapMiddleware(service.Middleware))
	concordatecho.ReportErrors(e)
	log.Fatal(e.Start(":8080"))
}
