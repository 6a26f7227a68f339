go mod init example.com/shop
go mod edit -replace github.com/concordat-tx/concordat/sdk/go="$CLONE/sdk/go"
go mod edit -require github.com/concordat-tx/concordat/sdk/go@v0.1.0
go get github.com/jackc/pgx/v5/stdlib@v5.14.1
