"""Turns the messages of a stream into an Arrow table, wherever they come from.

`Client.table` (`client/_tables`) reads them from servers, and `liftbridge.tables` from files. Both describe
the table as a `TableQuery` (`query.py`), and give `Table` (`table.py`) a source of messages. Programs get
tables from those two, because this package may change in any release.

Invariant: of the client, this package uses only the errors and the values.
"""
