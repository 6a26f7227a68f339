"""The adapters for web frameworks, HTTP clients and ORMs. No other subpackage may import those libraries."""
