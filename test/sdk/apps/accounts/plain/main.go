// This is an ordinary service with gin, GORM, sqlc and database/sql. The directory plain has it without Concordat, and
// the directory joined with it.
package main

import (
	"database/sql"
	"log"
	"net/http"
	"os"
	"strconv"

	"github.com/gin-gonic/gin"
	_ "github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	mysqlqueries "github.com/concordat-tx/concordat/test/sdk/apps/go/sqlc/mysql"
	pgqueries "github.com/concordat-tx/concordat/test/sdk/apps/go/sqlc/postgres"
)

type account struct{ ID, Balance int64 }

func main() {
	driver := os.Getenv("DRIVER")
	db, err := sql.Open(driver, os.Getenv("DSN"))
	if err != nil {
		log.Fatal(err)
	}
	dialector := postgres.New(postgres.Config{Conn: db})
	balance := pgqueries.New(db).Read
	if driver == "mysql" {
		dialector = mysql.New(mysql.Config{Conn: db})
		balance = mysqlqueries.New(db).Read
	}
	orm, err := gorm.Open(dialector)
	if err != nil {
		log.Fatal(err)
	}

	router := gin.Default()
	// This opens an account, and pays a welcome gift into it.
	router.POST("/accounts/:id", func(c *gin.Context) {
		ctx := c.Request.Context()
		var uri struct {
			ID int64 `uri:"id"`
		}
		if c.BindUri(&uri) != nil {
			return
		}
		if err := orm.WithContext(ctx).Create(&account{ID: uri.ID}).Error; err != nil {
			c.String(http.StatusConflict, "%v", err)
			return
		}
		if _, err := db.ExecContext(ctx, "UPDATE accounts SET balance = 5 WHERE id = "+strconv.FormatInt(uri.ID, 10)); err != nil {
			c.String(http.StatusInternalServerError, "%v", err)
			return
		}
		n, err := balance(ctx, uri.ID)
		if err != nil {
			c.String(http.StatusInternalServerError, "%v", err)
			return
		}
		c.JSON(http.StatusCreated, gin.H{"results": []string{strconv.FormatInt(n, 10)}})
	})
	log.Fatal(http.ListenAndServe(os.Getenv("LISTEN"), router))
}
