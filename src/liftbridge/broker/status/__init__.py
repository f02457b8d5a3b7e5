"""The status of the cluster, which any server can tell.

`reports.py` asks each server for its problems, and `cluster_status.py` combines those with the metadata.
`stream_readers.py` reports who reads and writes a stream, and `explaining.py` what has become of a message.
"""
