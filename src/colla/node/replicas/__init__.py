"""Runs this node's replicas, release commands and jobs in their execution environments."""
