CREATE TABLE seats (
  flight    text NOT NULL,
  name      text NOT NULL,
  passenger text,          -- NULL: the seat is free
  booking   text UNIQUE,
  price     bigint NOT NULL DEFAULT 120,
  paid      boolean NOT NULL DEFAULT false,
  PRIMARY KEY (flight, name)
);
