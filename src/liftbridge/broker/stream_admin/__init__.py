"""The requests that change a stream: `creation.py`, `editing.py` and `purging.py`.

`edit_plans.py` counts what an edit would remove, and `subject_check.py` asks NATS about new subjects.
"""
