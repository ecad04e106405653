"""Services that keep what people write: who may write, and who keeps it (docs/explanation/the-pen.md).

    rules       when seats are enough, what they refuse, what is confirmed: one small function each
    branches    which state descends from which, and which of two stays
    seating     which computers should have the seats
    seat        this computer's seat: what it promises, and whom it follows
    pen_claim   how a computer gets the pen
    pen_holder  what its holder does: beats, the door, changing the seats
    inquiry     what any computer can find out: for masters, gateways and people

`keeper` composes them, and ties the pen to the program. `messages` are all that is said, `requests` all that is asked.
"""
