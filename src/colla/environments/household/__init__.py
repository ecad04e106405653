"""A household: the containers of one replica, and the program that runs them. A single image is a household of one.

plan              what is run, what is refused, and what the engine is asked for
container_runner  the program: start order, health, restarts, the end
inner_network     addresses and names; the ways in and out
mounts            volumes and content, and how much may be written
processes         namespaces and control groups: entering, measuring, holding still
jail              where the follower of its volumes runs
"""
