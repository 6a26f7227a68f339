// Command seats reserves and confirms seats, with GORM and PostgreSQL. Only main knows of Concordat.
package main

import (
	"database/sql"
	"encoding/json"
	"errors"
	"flag"
	"log"
	"net/http"
	"os"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
)

// Seat is a row of the table seats.
type Seat struct {
	Flight             string `gorm:"primaryKey"`
	Name               string `gorm:"primaryKey"`
	Passenger, Booking *string
	Price              int64
	Paid               bool
}

// reserve assigns the first free seat of a flight, and returns it.
func reserve(db *gorm.DB) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var req struct{ Booking, Flight, Passenger string }
		if json.NewDecoder(r.Body).Decode(&req) != nil || req.Booking == "" || req.Passenger == "" {
			http.Error(w, "send a booking, a flight and a passenger", http.StatusBadRequest)
			return
		}
		var seat Seat
		err := db.WithContext(r.Context()).Transaction(func(tx *gorm.DB) error {
			free := tx.Where("flight = ? AND passenger IS NULL", req.Flight).Order("name")
			if err := free.Clauses(clause.Locking{Strength: clause.LockingStrengthUpdate}).Take(&seat).Error; err != nil {
				return err
			}
			return tx.Model(&seat).Updates(Seat{Passenger: &req.Passenger, Booking: &req.Booking}).Error
		})
		switch {
		case errors.Is(err, gorm.ErrRecordNotFound):
			http.Error(w, "flight "+req.Flight+" has no free seat", http.StatusUnprocessableEntity)
		case err != nil:
			http.Error(w, err.Error(), http.StatusInternalServerError)
		default:
			_ = json.NewEncoder(w).Encode(seat) // if the caller is gone, the agent rolls back
		}
	}
}

// confirm marks the seat of a booking as paid, and returns it. It must see what reserve has written.
func confirm(db *gorm.DB) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var req struct{ Booking string }
		if json.NewDecoder(r.Body).Decode(&req) != nil {
			http.Error(w, "send a booking", http.StatusBadRequest)
			return
		}

		var seat Seat
		result := db.WithContext(r.Context()).Model(&seat).Clauses(clause.Returning{}).Where("booking = ?", req.Booking).Update("paid", true)
		switch {
		case result.Error != nil:
			http.Error(w, result.Error.Error(), http.StatusInternalServerError)
		case result.RowsAffected == 0:
			http.Error(w, "booking "+req.Booking+" has no seat", http.StatusNotFound)
		default:
			_ = json.NewEncoder(w).Encode(seat)
		}
	}
}

func main() {
	listen := flag.String("listen", "127.0.0.1:7501", "address to serve HTTP on")
	flag.Parse()
	pool, err := sql.Open("pgx", os.Getenv("SEATS_DSN"))
	if err != nil {
		log.Fatal(err)
	}
	// The wrapped pool refuses a statement that lacks the request's context, because that would commit by itself.
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: concordat.WrapDB(pool)}))
	if err != nil {
		log.Fatal(err)
	}
	service, err := concordat.NewService(concordat.ServiceConfig{Name: "seats", Default: concordat.Route{Incoming: concordat.Require}})
	if err != nil {
		log.Fatal(err)
	}

	http.Handle("POST /reserve", reserve(db))
	http.Handle("POST /confirm", confirm(db))
	log.Fatal(http.ListenAndServe(*listen, service.Middleware(http.DefaultServeMux)))
}
