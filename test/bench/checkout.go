package main

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
)

// products is so small that concurrent checkouts often want the same row of stock.
const products = 100

// shopTables are those of the Spring application's checkout, for each of the two databases. There is a customer for each
// account, whose cart has two different products.
var shopTables = [2]string{
	fmt.Sprintf(`
		CREATE TABLE customer (id int PRIMARY KEY, name text NOT NULL, currency text NOT NULL);
		CREATE TABLE address (customer int PRIMARY KEY REFERENCES customer, street text NOT NULL, city text NOT NULL);
		CREATE TABLE cartitem (id serial PRIMARY KEY, customer int REFERENCES customer, product int, quantity int, UNIQUE (customer, product));
		CREATE TABLE purchase (id uuid PRIMARY KEY, customer int REFERENCES customer, recipient text, welcome boolean, total bigint);
		CREATE TABLE line (id uuid PRIMARY KEY, purchase_id uuid REFERENCES purchase, product int, description text, quantity int, cents bigint);
		CREATE INDEX ON purchase (customer);

		SELECT setseed(0);
		INSERT INTO customer SELECT n, 'Customer ' || n, 'EUR' FROM generate_series(0, %[1]d - 1) AS n;
		INSERT INTO address SELECT id, id || ' Main Street', 'Springfield' FROM customer;
		INSERT INTO cartitem (customer, product, quantity)
			SELECT id, 2 * floor(random() * %[2]d / 2) + parity, 1 + id %% 3 FROM customer, generate_series(0, 1) AS parity;
		ANALYZE customer, address, cartitem`, accounts, products),
	fmt.Sprintf(`
		CREATE TABLE product (id int PRIMARY KEY, name text NOT NULL);
		CREATE TABLE price (id serial PRIMARY KEY, product int REFERENCES product, currency text, cents bigint, UNIQUE (product, currency));
		CREATE TABLE stock (product int PRIMARY KEY REFERENCES product, sold bigint NOT NULL);

		INSERT INTO product SELECT n, 'Product ' || n FROM generate_series(0, %d - 1) AS n;
		INSERT INTO price (product, currency, cents) SELECT id, currency, 100 + id FROM product, unnest('{EUR, USD}'::text[]) AS currency;
		INSERT INTO stock SELECT id, 0 FROM product`, products),
}

// openShop opens two ledgers on PostgreSQL, and adds the checkout's tables to them.
func (b *bench) openShop(ctx context.Context, db *server, dsns [2]string) [2]*sql.DB {
	pools := b.openPools(db, dsns)
	for i, pool := range pools {
		must(pool.ExecContext(ctx, shopTables[i]))
	}
	return pools
}

// auditCheckouts checks that the databases have the checkouts that their applications have reported, that each purchase
// is complete, and that the stock of every product has changed by what was bought.
func auditCheckouts(ctx context.Context, apps ...*application) {
	sales, warehouse := apps[0].ledgers[0], apps[0].ledgers[1]

	var purchases, incomplete int64
	check(sales.QueryRowContext(ctx, `
		SELECT count(*), count(*) FILTER (WHERE lines IS DISTINCT FROM 2 OR cents <> total)
		FROM purchase LEFT JOIN (SELECT purchase_id AS id, count(*) AS lines, sum(cents) AS cents FROM line GROUP BY 1) AS l USING (id)`,
	).Scan(&purchases, &incomplete))
	if incomplete > 0 {
		check(fmt.Errorf("%d of %d purchases do not match their lines", incomplete, purchases))
	}
	checkReported(checkout, purchases, apps)

	bought := byProduct(ctx, sales, "SELECT product, sum(quantity) FROM line GROUP BY 1")
	sold := byProduct(ctx, warehouse, "SELECT product, sold FROM stock")
	if !slices.Equal(bought, sold) {
		check(fmt.Errorf("the purchases have these quantities: %d, but the warehouse has sold those: %d", bought, sold))
	}
}

// byProduct returns the result of a query for products and their quantities.
func byProduct(ctx context.Context, pool *sql.DB, query string) []int64 {
	rows := must(pool.QueryContext(ctx, query))
	defer rows.Close()

	quantities := make([]int64, products)
	for rows.Next() {
		var product, quantity int64
		check(rows.Scan(&product, &quantity))
		quantities[product] = quantity
	}
	check(rows.Err())
	return quantities
}
