"""Workers while connections break, servers fail and tokens change."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from client_support import in_thread, on_trio, run
from harness import Server
from queue_support import GROUP, counted, filled
from renewed_tokens import RULES, issue, revoke, write
from secured import MODEL, Files
from waiting import until

import liftbridge.client as lc
from liftbridge.client import sync

CURSORS = {"cursors.stream.partitions": 1}


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("queues"), CURSORS) as running:
        yield running


def test_result_whose_confirmation_is_lost_is_told_again(plain, relay):
    name = filled(plain, 2)
    with sync.connect(relay.address) as client, client.queue(name, group=GROUP) as jobs:
        first, second = next(jobs), next(jobs)
        relay.lose_answers()
        with ThreadPoolExecutor() as pool:
            confirming = pool.submit(first.done)
            counted(plain, name, done=1)
            relay.cut()
            confirming.result()
        second.done()
    assert counted(plain, name, done=2).redeliveries == 0


@on_trio
@pytest.mark.one_address
def test_thread_extends_the_lease_while_the_event_loop_is_blocked(plain, relay, backend):
    """test_virtual_client_silence.py shows that it does so in time."""
    name = filled(plain, 1)

    async def scenario():
        async with lc.connect(relay.address) as client, client.queue(name, group=GROUP) as jobs:
            job = await anext(jobs)
            await in_thread(counted, plain, name, in_progress=1)
            until(lambda: b"/Extend" in relay.requests)
            await job.done()

    run(backend, scenario)
    assert counted(plain, name, done=1).redeliveries == 0


def test_results_do_not_reach_a_new_stream_of_the_same_name(plain, relay):
    name = filled(plain, 1)
    with sync.connect(relay.address) as client, client.queue(name, group=GROUP) as jobs:
        job = next(jobs)
        relay.cut(refuse=True)
        plain.delete_stream(name)
        filled(plain, 1, name=name)
        relay.admit()
        with pytest.raises(lc.StreamDeletedError):
            job.done()
    assert plain.cluster.queues(name) == []


def test_worker_waits_for_a_server_that_restarts(server):
    with sync.connect(server.address) as client:
        name = filled(client, 3)
        with client.queue(name, group=GROUP) as jobs:
            next(jobs).done()
            running = next(jobs)
            server.kill()
            server.start()
            running.done()
            assert next(jobs).offset == 2


def test_worker_continues_with_a_renewed_token_and_ends_without_its_right(tmp_path):
    files, path = Files(tmp_path), tmp_path / "token"
    files.put("model.conf", MODEL.replace("r.obj == p.obj", "keyMatch(r.obj, p.obj)"))
    files.write_policy(*RULES, "p, joe, allowed, SetCursor")
    files.add_token("nobody")
    config = files.config(**{"tls.client.authz.tokens": str(files.tokens)}, **CURSORS)
    with Server(tmp_path / "server", config | {"tls.client.auth.enabled": False}) as server:
        write(path, issue(files, server))
        with sync.connect(server.address, tls=lc.tls_context(ca=tmp_path / "ca.pem"), token=path) as client:
            with client.queue(filled(client, 2, name="allowed"), group=GROUP) as jobs:
                job = next(jobs)
                second = issue(files, server)
                revoke(files, server, keep=second)
                write(path, second)
                job.done()
                assert next(jobs).offset == 1
            with pytest.raises(lc.PermissionDeniedError, match="SetCursor"):
                client.work(filled(client), print, group=GROUP)


def test_queue_without_cursors_is_refused_with_the_reason(tmp_path):
    with Server(tmp_path) as server, sync.connect(server.address) as client:
        with pytest.raises(lc.RpcError, match=r"cursors\.stream\.partitions"):
            client.work(filled(client), print, group=GROUP)
