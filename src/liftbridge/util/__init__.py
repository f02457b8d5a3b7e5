"""Small utilities that know nothing about streams and import no other package of liftbridge."""
