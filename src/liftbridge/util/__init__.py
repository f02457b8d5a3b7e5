"""Small utilities that import no other package of liftbridge."""
