"""One adapter for each framework, HTTP client or ORM. No other part imports one of those."""
