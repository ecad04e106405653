"""Repairs a corrupt page with a copy from another node. The page's hash proves that the copy is right."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from colla.model.ids import short_id
from colla.node.volumes.replica.volume_replica import VolumeReplica
from colla.node.volumes.replication import wire
from colla.node.volumes.storage.store import PageKey
from colla.volume_format.limits import MalformedMessageError

log = logging.getLogger(__name__)

REPAIR_TIMEOUT_S = 5.0


async def repair_page(volume_replica: VolumeReplica, page: PageKey) -> bool:
    """Ask the authorized peers for a page in turn, and return whether one of them had an intact copy."""
    service = short_id(volume_replica.service)
    request = wire.PageRequest(volume_replica.service, page)
    for node in volume_replica.authorized_peers:
        try:
            async with (
                asyncio.timeout(REPAIR_TIMEOUT_S),
                wire.connect(volume_replica.context, node, request) as channel,
            ):
                found = await channel.receive(wire.PageResponse)
        except (OSError, MalformedMessageError) as error:
            log.info("volume of %s: cannot fetch a page from %s: %r", service, short_id(node), error)
            continue
        if await volume_replica.run(partial(volume_replica.store.repair_page, page, found.data)):
            log.warning("volume of %s: repaired a corrupt page with a copy from %s", service, short_id(node))
            return True
    return False
