"""A lightweight SQL scanner that classifies statements by their text."""
