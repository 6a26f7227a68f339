-- MySQL
CREATE TABLE stock (
    item     VARCHAR(100) PRIMARY KEY,
    quantity INT NOT NULL
) CHARACTER SET utf8mb4;
