"""Tells a running replica the current size limit of its volume, so that a resize needs no restart.

The capture sidecar gets a `SizeLimit` message. The execution environment, which kills a program far beyond
the limit, must not trust the sidecar, so it reads `SIZE_LIMIT_FILE` instead.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable

from colla.capture.protocol import SIZE_LIMIT_FILE, SizeLimit, encode
from colla.model.ids import short_id
from colla.model.volume import add_reserve
from colla.node.volumes.volume_replica import VolumeReplica
from colla.platforms.files import open_descriptor

log = logging.getLogger(__name__)

LIMIT_POLL_S = 1.0


async def write_size_limit(volume_replica: VolumeReplica) -> int:
    """Write the current limit with its reserve to `SIZE_LIMIT_FILE`, and return it, or 0 if it is unknown."""
    bytes_max = add_reserve(volume_replica.context.bytes_max(volume_replica.service))

    def write() -> None:
        # The environment keeps the file open, so it is overwritten in place with a fixed width.
        file = open_descriptor(volume_replica.directory / SIZE_LIMIT_FILE, os.O_WRONLY | os.O_CREAT, 0o644)
        try:
            os.write(file, b"%020d" % bytes_max)
        finally:
            os.close(file)

    try:
        await asyncio.to_thread(write)
    except OSError as error:
        # The environment then keeps the limit with which the replica started.
        log.warning("volume of %s: cannot write its size limit: %s", short_id(volume_replica.service), error)
    return bytes_max


async def send_size_limits(
    volume_replica: VolumeReplica, get_reported: Callable[[], int], send: Callable[[bytes], Awaitable[None]]
) -> None:
    """Send the limit to a sidecar whenever it differs from the one that it has reported. Never returns."""
    await volume_replica.wait_until(get_reported)
    while True:
        if add_reserve(volume_replica.context.bytes_max(volume_replica.service)) not in (0, get_reported()):
            await send(encode(SizeLimit(await write_size_limit(volume_replica))))
        await asyncio.sleep(LIMIT_POLL_S)
