-- MySQL
CREATE TABLE stock (
    item     VARCHAR(100) PRIMARY KEY,
    quantity INT NOT NULL
);
