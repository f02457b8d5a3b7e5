"""`SubjectIndex` finds the same partitions as a comparison with the subject of each."""

from hypothesis import given
from hypothesis import strategies as st

from liftbridge.core.metadata.subject_index import SubjectIndex

TOKENS = st.sampled_from(["a", "b", "1", "2", "01", "*"])
SUBJECTS = st.builds(
    lambda tokens, last: ".".join([*tokens, last]), st.lists(TOKENS, max_size=2), TOKENS | st.just(">")
)


def overlap(one, other):
    if not one or not other:
        return one == other
    if ">" in (one[0], other[0]):
        return True
    return (one[0] == other[0] or "*" in (one[0], other[0])) and overlap(one[1:], other[1:])


@given(st.lists(st.tuples(st.sampled_from("stuvw"), SUBJECTS, st.integers(0, 3))), SUBJECTS)
def test_recorders_are_the_partitions_whose_subjects_overlap(changes, wanted):
    index, streams = SubjectIndex(), {}
    for name, subject, count in changes:
        streams[name] = subject, min(count, 1) if subject.endswith(">") else count
        if count:
            index.put(name, [subject], streams[name][1])
        else:
            index.remove(name)
    assert sorted(index.recorders(wanted)) == sorted(
        (name, number)
        for name, (subject, count) in streams.items()
        for number in range(count)
        if overlap((f"{subject}.{number}" if number else subject).split("."), wanted.split("."))
    )
