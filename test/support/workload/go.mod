module github.com/concordat-tx/concordat/test/support/workload

go 1.27.0

require (
	github.com/concordat-tx/concordat v0.0.0
	github.com/concordat-tx/concordat/sdk/go v0.0.0
)

replace github.com/concordat-tx/concordat => ../../..

replace github.com/concordat-tx/concordat/sdk/go => ../../../sdk/go
