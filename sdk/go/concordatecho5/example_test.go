package concordatecho5_test

import (
	"log"

	"github.com/labstack/echo/v5"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatecho5"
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
	concordatecho5.ReportErrors(e)
	log.Fatal(e.Start(":8080"))
}
