"""The declared state of a cluster, which is the file of `liftbridge apply` and `liftbridge export`.

`yaml_nodes.py` and `cluster_file.py` read the file, `comparison.py` finds how the cluster differs from it,
and `applying.py` makes the changes. `exporting.py` writes the file for a cluster.
"""
