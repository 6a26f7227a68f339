"""One real transaction in one database, from its begin to its prepare, in each dialect. It knows no request.

``branch`` and ``prepare`` have the steps, and ``postgres`` and ``mysql`` their SQL.
"""
