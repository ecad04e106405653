"""Offers to raise this computer's contribution when a service needs more memory or disk space.

Invariant: only an answer on a terminal raises the contribution, and no answer lowers it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from colla.api.apps import ContributionIncrease, Resource
from colla.cli.output import CommandOutput, format_size, parse_size
from colla.model.contribution import Contribution
from colla.model.errors import CollaError

if TYPE_CHECKING:
    from colla.client.client import Client

REFUSED_RESOURCES: Final[dict[str, Resource]] = {"no_memory": "memory", "no_disk": "disk"}


async def offer_increase(
    out: CommandOutput, client: Client, name: str, increase: ContributionIncrease
) -> bool:
    """Ask whether to contribute more for the service `name`, and return whether that was done."""
    if not out.can_ask:
        return False
    field = f"{increase.resource}_bytes"
    current = format_size(getattr((await client.get_node()).contribution, field))
    wanted = format_size(increase.size_bytes)
    question = (
        f"This computer contributes {current} of {increase.resource}. Raise that to {wanted} for {name}?"
    )
    if not out.ask_yes_no(question, default=increase.is_required):
        return False

    def raise_limit(contribution: Contribution) -> Contribution:
        return replace(contribution, **{field: max(getattr(contribution, field), increase.size_bytes)})

    await client.update_contribution(raise_limit)
    return True


async def deploy_with_increases(
    out: CommandOutput, client: Client, name: str, deploy: Callable[[], Awaitable[None]]
) -> None:
    """Call `deploy`, and call it again after the user has contributed what it lacked, once per resource."""
    offered: list[Resource] = []
    while True:
        try:
            return await deploy()
        except CollaError as error:
            increase = _find_increase(error)
            if increase is None or increase.resource in offered:
                raise
            offered.append(increase.resource)
            if not await offer_increase(out, client, name, increase):
                raise


def _find_increase(error: CollaError) -> ContributionIncrease | None:
    if error.code != "no_capacity":
        return None
    for refusal in error.details:
        if refusal.name in REFUSED_RESOURCES and refusal.description:
            size_bytes = parse_size(refusal.description)
            return ContributionIncrease(REFUSED_RESOURCES[refusal.name], size_bytes, is_required=True)
    return None
