"""Finds the commands that a user may mean by a word that is no command, such as `delete` or `top`.

A guess is only ever suggested and never run, so each command has exactly one spelling.
"""

from __future__ import annotations

from colla.cli.command_table import COMMANDS, SERVICE_COMMANDS

SYNONYMS = (
    "rm delete remove del destroy uninstall revoke unbind disable leave",
    "ls list inspect show info ps search status history",
    "create add new enable init",
    "stats top usage uptime incidents",
    "restore undo undelete recover clone trash",
    "start activate",
    "stop deactivate pause drain",
    "set resize transfer delegate prefer unset",
    "exec shell ssh",
    "logs log",
    "upgrade update",
)
"""Each line has words that mean the same to someone who guesses. The likeliest command comes first."""
SERVICE_NOUNS = ("service", "app", "volume", "snapshot")
"""The command groups in which a user may look for a command that acts on a service."""
GUESSES_MAX = 4


def guess_commands(group: list[str], words: list[str]) -> list[str]:
    """Return the commands that a user may mean by `words`, which name none in the command group `group`."""
    word = words[0]
    prefix = " ".join(group)
    verbs = [word, *(synonym for line in SYNONYMS if word in line.split() for synonym in line.split())]
    # In `colla delete node attic`, the noun follows the verb.
    nouns = [prefix] if group else [*(noun.removesuffix("s") for noun in words[1:2]), ""]
    candidates = [f"{noun} {verb}".strip() for noun in nouns for verb in verbs]
    if prefix in SERVICE_NOUNS:
        candidates += [verb for verb in verbs if verb in SERVICE_COMMANDS]
    candidates += [word, f"{word.removesuffix('s')} ls", f"node {word} ls"]
    if found := next((candidate for candidate in candidates if candidate in COMMANDS), None):
        return [found]
    return [path for path in COMMANDS if path.split()[-1] in verbs and path.startswith(prefix)][:GUESSES_MAX]
