"""`liftbridge publish`: its flags, its input, a module for each kind of destination, and its results."""
