-- PostgreSQL
CREATE TABLE orders (
    id       bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    item     text NOT NULL,
    quantity int NOT NULL CHECK (quantity > 0)
);

-- The messages that have taken effect.
CREATE TABLE inbox (
    message_id  text PRIMARY KEY CHECK (message_id <> ''),
    received_at timestamptz NOT NULL DEFAULT now()
);

-- The events that the broker has not confirmed yet.
CREATE TABLE outbox (
    id         bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    message_id uuid NOT NULL DEFAULT gen_random_uuid(),
    body       jsonb NOT NULL
);
