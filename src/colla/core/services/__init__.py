"""What happens to a service, in the order in which it happens.

    catalogue    a member creates and activates it: records that every node holds (`requests` writes them, `secrets` seals)
    mastery      each dispatcher knows who masters it, in one struct with one phase
    election     it lacks a master: whose turn it is to try, and how that dispatcher comes to claim it
    agreement    dispatchers tell each other of it, and settle who goes on when two do
    supervision  its master keeps as many replicas as are wanted, where `decision` says
    executor     a computer is offered a replica, and obeys the service's master
    replicas     the life of each replica there, and what the computer's owner lets run
    keeping/     if it keeps data: which computers have them, and which one may write
    locating     somebody asks where it is, and why

`dispatcher` composes what masters do. `messages` are all that is said, and `ballots` what makes it count.
"""
