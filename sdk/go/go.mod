module github.com/concordat-tx/concordat/sdk/go

go 1.27.0
