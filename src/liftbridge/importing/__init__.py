"""Takes over the data of the original Liftbridge server: `liftbridge import`.

    bolt.py        reads BoltDB files
    raft_files.py  reads the Raft log and the snapshots of the original server
    streams.py     reconstructs its streams from the Raft log
    source.py      opens its data directories
    messages.py    copies the messages of a partition
    values.py      decrypts message values
    metadata.py    creates the metadata of the new cluster
    unfinished.py  stores the progress of an import
    importer.py    runs the whole import

Invariant: nothing is written to a data directory of the original server.
"""
