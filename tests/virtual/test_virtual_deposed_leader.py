"""A leader ends its role in the call that applies its replacement, whatever its task is waiting for."""

from virtual_cluster.calls import poll
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM, prepare

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.core.metadata.operations import PauseStreamOperation, ResumeStreamOperation
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, LeaderChange


@scenario
async def test_leader_is_fenced_while_it_waits_for_the_messages_from_before_a_pause(cluster):
    await form_quiet(cluster)
    await prepare(cluster, "s2")
    cluster.lose_nats("s2", "silent")  # so the pause waits for NATS
    with cluster.inside("s2") as services:
        controller, replicas = services[ClusterService].controller, services[PartitionService].replicas
        stream_id, role = (
            controller.state.streams[STREAM].stream_id,
            replicas.partition(STREAM, 0).leader_role,
        )
        await controller.propose(PauseStreamOperation(STREAM, stream_id, (0,), False, 1))
        await controller.propose(ResumeStreamOperation(STREAM, stream_id, (0,), 2))
        assert not role.ended
        epoch = controller.state.partition(STREAM, 0).epoch
        await controller.propose(ChangeLeadersOperation((LeaderChange(stream_id, 0, epoch, "s3"),)))
        assert role.ended
    cluster.network.heal()
    await poll(lambda: replicas.partition(STREAM, 0).state is ReplicaState.FOLLOWING)
