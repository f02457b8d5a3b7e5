"""The state of a worker and its credit, with a clock of the test."""

import math

import pytest

from liftbridge.client._queues.credit import MAX_RESERVE, CreditAllocator
from liftbridge.client._queues.holdings import JobResult, PartitionJobTracker
from liftbridge.client._queues.loans import JobLoan
from liftbridge.client._queues.methods import check_numbers
from liftbridge.proto import queue_pb2 as pb

pytestmark = pytest.mark.quick


def opened(partition=0):
    holdings = PartitionJobTracker("s", partition)
    holdings.reserve_seconds = 3.0
    holdings.take(pb.WorkResponse(received=holdings.request(0.0).sequence), 0.0)
    return holdings


def deliver(holdings, *offsets, now=0.0, **fields):
    return holdings.take(pb.WorkResponse(jobs=[pb.Job(offset=each) for each in offsets], **fields), now)


def credit_of(partitions, duration):
    credit = CreditAllocator(1000)
    credit.partitions.extend(opened(number) for number in range(partitions))
    credit.update_duration(duration)
    return credit, list(credit.partitions)


def test_reserve_is_valid_from_the_sending_of_a_request_not_from_its_answer():
    holdings = opened()
    sequence = holdings.request(1.0).sequence
    holdings.request(2.0)
    deliver(holdings, now=50.0, received=sequence)
    assert holdings.valid_until == 4.0


@pytest.mark.parametrize(
    ("end", "reserve"),
    [
        (PartitionJobTracker.recall_loans, [3, 4, 5]),
        (PartitionJobTracker.disconnect, []),
        (lambda holdings: deliver(holdings, lost=[3]), [4, 5]),
    ],
    ids=["recalled", "disconnected", "lost"],
)
def test_end_of_a_loan_records_what_its_thread_has_done(end, reserve):
    holdings, running = opened(), []
    deliver(holdings, *range(6), deliveries=[0, 0, 0, 0, 0, 2])

    loan = JobLoan(holdings.start(0.0), 9, math.inf, running.append)
    assert (len(holdings.reserve), holdings.request(0.0).credit) == (1, 6)  # a redelivery is not lent
    assert [loan.take().offset, loan.take().offset] == [1, 2]
    end(holdings)
    assert loan.take() is None
    assert [job.offset for job in running] == [2] and holdings.running == 1
    assert list(holdings.request(0.0).done) == [0, 1]
    assert [job.offset for job in holdings.reserve] == reserve


def test_new_call_tells_all_unconfirmed_results_again():
    holdings = opened()
    deliver(holdings, *range(6))
    jobs = [holdings.start(0) for _ in range(5)]
    holdings.finish(jobs[0], JobResult.DONE)
    deliver(holdings, confirmed=holdings.request(0.0).sequence)
    holdings.finish(jobs[1], JobResult.DONE)
    holdings.finish(jobs[2], JobResult.RETRY, "why", 5)
    holdings.request(0.0)
    holdings.disconnect()
    holdings.finish(jobs[3], JobResult.RELEASE)
    assert [each.offset for each in holdings.working()] == [1, 2, 3, 4]
    retry = pb.Failure(offset=2, reason="why", after_ms=5)
    assert holdings.request(0.0) == pb.WorkRequest(sequence=1, done=[1], retry=[retry], release=[3], credit=1)
    assert [job.settled for job in jobs] == [True, False, False, True, False]


@pytest.mark.parametrize("awaiting", [0, 1])
def test_result_is_unhurried_unless_somebody_waits(awaiting):
    holdings = opened()
    deliver(holdings, 7)
    holdings.finish(holdings.start(0), JobResult.DONE)
    holdings.awaiting = awaiting
    assert holdings.request(0.0).unhurried == (not awaiting)


def test_result_of_a_lost_job_is_not_taken_for_its_next_delivery():
    holdings = opened()
    deliver(holdings, 7, 8)
    first = holdings.start(0)
    assert deliver(holdings, 7, lost=[7, 8], deliveries=[2]) == [first]
    second = holdings.start(0)
    holdings.finish(first, JobResult.DONE)
    assert holdings.request(0.0) == pb.WorkRequest(sequence=2, start=[7], credit=1)
    assert (first.lost, second.lost, second.number, second.suspect) == (True, False, 2, True)


def test_many_failures_with_long_reasons_take_several_requests():
    holdings = opened()
    deliver(holdings, *range(1000))
    for _ in range(1000):
        holdings.finish(holdings.start(0), JobResult.REJECT, "\udcff" + "é" * 5000)
    requests = []
    while holdings.dirty:
        requests.append(holdings.request(0.0))
    assert [each.offset for request in requests for each in request.reject] == list(range(1000))
    assert max(request.ByteSize() for request in requests) < 256 * 1024


@pytest.mark.parametrize(
    ("duration", "offers"), [(1.0, [1, 0, 0]), (0.01, [2, 2, 2]), (1e-5, [334, 334, 333])]
)
def test_credit_follows_the_duration_of_jobs(duration, offers):
    credit, partitions = credit_of(3, duration)
    credit.share(1, 0.0)
    assert [each.offer for each in partitions] == offers


def test_credit_refills_the_emptiest_partitions_instead_of_all():
    credit, partitions = credit_of(10, 1e-5)
    for each in partitions[:7]:
        deliver(each, *range(100))
    credit.started_at = 0.0
    credit.share(0, 0.0)
    assert [each.offer for each in partitions] == [0] * 7 + [100] * 3


def test_large_jobs_get_a_small_reserve():
    credit, (only,) = credit_of(1, 1e-5)
    credit.size = 1 << 20
    credit.link.on_delivered(100 << 20, 0.0)
    credit.share(1, 0.0)
    assert only.offer == 17


@pytest.mark.parametrize(("duration", "prefetched"), [(1e-5, 5000), (0.01, 33), (1.0, 1), (5.0, 0)])
def test_distant_worker_prefetches_for_two_round_trips(duration, prefetched):
    credit = CreditAllocator(None)
    credit.partitions.append(only := opened())
    credit.update_duration(duration)
    credit.update_round_trip(0.15)
    credit.share(1, 0.0)
    assert only.offer == 1 + prefetched


def test_reserve_of_the_program_is_not_exceeded_at_a_distance():
    credit, (only,) = credit_of(1, 1e-5)
    credit.update_round_trip(0.15)
    credit.share(1, 0.0)
    assert only.offer == 1 + 1000


def test_partitions_take_turns_with_slow_jobs():
    credit, partitions = credit_of(3, 1.0)
    asked = []
    for offset in range(6):
        credit.share(1, 0.0)
        (one,) = (each for each in partitions if each.offer)
        deliver(one, offset)
        one.finish(one.start(0), JobResult.DONE)
        asked.append(one.partition)
    assert asked == [0, 1, 2, 0, 1, 2]


def test_empty_partition_keeps_its_offer_and_does_not_count():
    credit, partitions = credit_of(2, 1.0)
    credit.share(1, 0.0)
    credit.share(1, 0.5)
    assert [each.offer for each in partitions] == [1, 1]


def test_one_slow_job_among_many_does_not_cost_the_reserve():
    credit, (only,) = credit_of(1, 1e-5)
    deliver(only, *range(1000))
    credit.update_duration(0.02)
    credit.started_at = 0.02
    credit.share(0, 0.02)
    assert len(only.reserve) == 1000
    credit.started_at = 0.3
    credit.share(0, 0.3)
    assert len(only.reserve) == 19


@pytest.mark.parametrize(("now", "released"), [(0.1, 0), (1.0, 99), (5.0, 0)])
def test_stalled_worker_gives_its_reserve_back_while_that_is_valid(now, released):
    credit, (only,) = credit_of(1, 1e-5)
    deliver(only, *range(100))
    only.start(0)
    credit.started_at = 0.0
    credit.share(0, now)
    assert len(only.request(now).release) == released


def test_reserve_is_not_released_while_later_jobs_may_be_on_their_way():
    """They would overtake the released ones, even with a single worker."""
    credit, (only,) = credit_of(1, 1e-5)
    only.ask(20, 0.0)
    deliver(only, *range(10))
    only.start(0)
    credit.started_at = 0.0
    credit.share(0, 1.0)
    withdrawal = only.request(1.0)
    assert (withdrawal.release, withdrawal.credit, withdrawal.extend) == ([], 10, True)
    deliver(only, *range(10, 20), now=1.0)
    credit.share(0, 1.5)
    assert only.request(1.5).release == []
    deliver(only, now=1.5, received=withdrawal.sequence)
    credit.share(0, 1.5)
    assert sorted(only.request(1.5).release) == list(range(1, 20))


def test_a_program_may_pass_the_default_reserve():
    check_numbers(reserve=MAX_RESERVE)
    with pytest.raises(ValueError, match="reserve must be a number from 0 to 5,000"):
        check_numbers(reserve=MAX_RESERVE + 1)
