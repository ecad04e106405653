"""The `kubernetes` environment, which runs each replica as a pod in the namespace of the node's own pod.

`cluster` calls the Kubernetes API, `manifests` builds a replica's objects, and `driver` follows its pod. It
creates bare pods, because a Deployment would be a second scheduler for the same replicas.
"""
