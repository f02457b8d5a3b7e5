"""The delays between retries."""

from liftbridge.util.backoff import ExponentialBackoff


def test_delays_double_up_to_the_maximum_and_start_again_after_a_reset():
    backoff = ExponentialBackoff(1, 5)
    assert [backoff.next_delay() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_delay() == 1
