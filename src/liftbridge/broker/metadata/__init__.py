"""The metadata of the cluster, agreed on through Raft and stored in a journal.

- `controller.py` changes the metadata, whichever server is asked.
- `catalog.py` builds the operations that create and delete streams.
- `state_machine.py` applies committed operations, and calls the subscribers.
- `forwarding.py` defines the messages to the controller, and which operations may be retried.
- `controller_client.py` sends these messages when the controller is another server.
- `raft_node.py` runs the Raft core of `liftbridge.core.raft` on the journal.
- `journal.py` stores log entries and snapshots. `journal_format.py` defines their format,
  `journal_recovery.py` reads them at startup, `journal_opening.py` checks them against the data directory,
  and `initial_journal.py` creates them for a new server.

The state itself and the operations on it are in `liftbridge.core.metadata`.
"""
