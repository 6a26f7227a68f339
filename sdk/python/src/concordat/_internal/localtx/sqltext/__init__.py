"""The scanner, which finds out what the text of a statement tells."""
