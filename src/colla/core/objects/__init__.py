"""The group's object storage: where the copies of files and directories are, and what they are named.

names            the mapping from paths to objects
service_objects  keys, quotas and cleanup for the objects that services store
service_keys     the service keys that this node has received
sealed_names     the encryption of the names of a service's keys
copies           placing, counting, repairing and garbage-collecting copies
references       which objects are in use, and by what
access           who may read and store a copy
repository       the agent that stores copies on this node and checks their number
requests         handlers for requests from the local API
"""
