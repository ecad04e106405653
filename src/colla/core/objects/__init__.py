"""Files and folders of the group: where their copies are, and what they are called.

names        which object each path leads to
programs     what programs keep: its keys, its quota, its end
copies       who holds an object, who is asked to, how lost copies are remade
repository   the agent that keeps copies here and counts them
requests     what the API asks
"""
