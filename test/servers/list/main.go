// Command list prints the supported database servers by their names in .ci/deps, such as mariadb-11.8.
package main

import (
	"flag"
	"fmt"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
)

func main() {
	flag.Parse()
	wanted := flag.Arg(0) // a product, or all if empty

	for _, product := range schema.Products {
		name := strings.ToLower(product.Name)
		for _, series := range product.Tested {
			if wanted == "" || wanted == name {
				fmt.Printf("%s-%s\n", name, series)
			}
		}
	}
}
