"""The recipe for Django in docs/guides/queues.md, as it is printed."""

import re
import signal
from pathlib import Path

import pytest
from forked_programs import program
from harness import Server

from liftbridge.client import sync

pytest.importorskip("django")

PAGE = (Path(__file__).parents[3] / "docs" / "guides" / "queues.md").read_text(encoding="utf-8")
SETUP = """
import contextlib, os, sys, django
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}})
django.setup()
from django.db import connection, transaction
import jobs
"""
SITE = """
with transaction.atomic():
    jobs.enqueue("signups", b"breaks")
with contextlib.suppress(ValueError), transaction.atomic():
    jobs.enqueue("signups", b"rolled back")
    raise ValueError
connection.close()
if not (child := os.fork()):
    jobs.enqueue("signups", b"forked")
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
jobs.enqueue("signups", b"last")
"""
WORKER = """
def welcome(job):
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    if job.value == b"breaks":
        connection.connection.close()  # without Django's knowledge, as after a restart of the database
    print(job.value.decode(), job.delivery, flush=True)
jobs.work("signups", welcome, group="site")
"""


def test_jobs_follow_commits_and_forks_and_survive_a_lost_connection(tmp_path):
    (recipe,) = re.findall(r"^```python\n(# jobs.py\n.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    with Server(tmp_path / "server", {"cursors.stream.partitions": 1}) as server:
        (tmp_path / "jobs.py").write_text(recipe.replace("127.0.0.1:9292", server.address))
        with sync.connect(server.address) as client:
            client.create_stream("signups")
        with program("-c", SETUP + SITE, folder=tmp_path, forked=False) as site:
            assert (done := site.finish()).status == 0, done.err
        with program("-c", SETUP + WORKER, folder=tmp_path, forked=False) as worker:
            assert [worker.stdout.readline() for _ in range(3)] == ["breaks 1\n", "forked 1\n", "last 1\n"]
            worker.process.send_signal(signal.SIGTERM)
            assert worker.finish().status == 0
