"""The compiled extensions `_wire` and `_table`, and the parts of `liftbridge._log`."""
