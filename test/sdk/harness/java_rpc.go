package harness

import (
	"maps"
)

// rpcVariants have Dubbo or gRPC in place of HTTP. Rpc.java explains how the suite's HTTP reaches them.
func rpcVariants() []Variant {
	only := []string{"headers/*", "L[234579]/*", "L1[12479]/*", "H?/*", "RPC/*"}

	const noURL, noRedirect, noMethod, noBody = "a call has no URL", "there are no redirects", "a call has no HTTP method", "a response is one message"
	skip := func(more Skip) Skip {
		maps.Copy(more, Skip{
			"headers/an error about a call leaves out the query string*": noURL,
			"headers/the caller's error has the reason*":                 noURL,
			"L19/the error names*":                                       noURL,
			"L4/a call that lost its header*":                            noURL,
			"headers/*redirect*":                                         noRedirect,
			"headers/a permanent move*":                                  noRedirect,
			"L17/*redirect*":                                             noRedirect,
			"L19/*redirect*":                                             noRedirect,
			"H2/*redirect*":                                              noRedirect,
			"L2/a status below 400*":                                     noRedirect,
			"headers/the header is valid only with its method":           noMethod,
			"L4/a successful request that should write*":                 noMethod,
			"L11/a route can ignore*":                                    noMethod,
			"L11/a path with a dot segment*":                             noURL,
			"H5/a hold ends although OPTIONS*":                           noMethod,
			"L2/a panic after the status*":                               noBody,
			"L2/the response is held*":                                   noBody,
			"L2/a flush*":                                                noBody,
			"L2/a response over 1 MiB*":                                  noBody,
			"L2/a large response*":                                       noBody,
			"headers/no cache may store*":                                "no HTTP cache is on the way",
			"headers/behind nginx*":                                      "no HTTP cache is on the way",
			"H4/a sender leaves a connection*":                           "the client balances, and not a proxy by connection",
			"L14/a rollback lists*":                                      "a report names an RPC by its interface, and only approximates an HTTP status",
			"L14/a 5xx status counts*":                                   "the cases of Dubbo and gRPC cover their declines",
			"L7/the framework's own hook*":                               "JDBC has no hooks",
		})
		return more
	}
	dubbo := skip(Skip{
		"H5/a gateway that answers OPTIONS*": "without a status, that is a lost hold",
		"L19/a 5xx status*":                  "every exception is a decline",
	})
	grpc := skip(Skip{
		"L2/a handled exception*":                      "gRPC has no error handler",
		"headers/a service can put only a short line*": "metadata cannot have a tab",
	})

	return []Variant{
		{Name: "jdbc+dubbo", On: []Engine{Postgres}, Only: append(only, "Dubbo/*"), Skip: dubbo},
		{Name: "jdbc+dubbo-triple", On: []Engine{MySQL, MariaDB}, Only: append(only, "Dubbo/*"), Skip: dubbo},
		{Name: "jdbc+grpc", On: []Engine{Postgres}, Only: append(only, "gRPC/*"), Skip: grpc},
	}
}
