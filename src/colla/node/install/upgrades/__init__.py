"""Upgrades of this node's program. See decision 0080.

- `consent.py`: the owner's policy, and the release that the owner has accepted.
- `release_store.py`: publishes releases, and fetches and verifies their files.
- `daily_check.py`: asks the project for its latest version, if an administrator has opted in.
- `upgrader.py`: in the running node, installs an accepted release, takes the group's lock and drains.
- `report.py`: describes the state of the upgrade for the API and for alerts.
- `program_switch.py`: before a node starts, runs the start check and chooses the program.
- `start_check.py`: the copy of the data on which a new program is checked, and that program's side.
"""
