"""`liftbridge subscribe --group --exec`: feeds batches to a program, and deals with its failures."""
