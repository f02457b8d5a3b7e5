"""The compiled extensions `_wire` and `_table`, and the source files that `liftbridge._log` includes."""
