"""The past of what services keep, and what people do with it (decisions 0050 and 0051).

trees      a whole state as a stream, checked, in portions for threads
cuts       which cuts there are, and which stay
packs      a state as sealed objects, without what the cut before has; and back
archive    a state as a plain tar; and back
errands    asking the computer that has the data
historian  what that one does: cuts every hour and when asked, giving and replacing states; emptying the bin
"""
