"""The application that the recipe for Python tests."""
