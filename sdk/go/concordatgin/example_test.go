package concordatgin_test

import (
	"log"
	"net/http"

	"github.com/gin-gonic/gin"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatgin"
)

func ExampleReportErrors() {
	service, err := concordat.NewService(concordat.ServiceConfig{Name: "stock", Routes: map[string]concordat.Route{
		"POST /take/{item}": {Incoming: concordat.Require},
	}})
	if err != nil {
		log.Fatal(err)
	}

	router := gin.Default() // includes the recovery middleware
	router.Use(concordatgin.ReportErrors)
	log.Fatal(http.ListenAndServe(":8080", service.Middleware(router)))
}
