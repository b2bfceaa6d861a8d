"""What consensus does when the disk is nearly full.

The disk is low if less than `low_space_bytes` are free, or less than twice the size of the last snapshot.

- Each node refuses commands that need more space, from its own clients, before it proposes them
  (`kv_server/admission.py`). Applying a command must have the same result on every replica, however full its
  disk is.
- A leader that is low hands leadership over to a voter that is not, at most once per `HAND_OVER_MS`. If there
  is no such voter, the leader reports that in its heartbeats, and every node refuses those commands.
- A node that is low still acknowledges entries and votes. Without that, a few full disks would stop the whole
  cluster.
- A node that found its disk full at the start is passive: it writes nothing, and serves the part of its log
  that it knows to be committed (`Core.passive_index`).
- The disk stays low until an eighth more than the limit is free, so that the state does not flap.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.config import MIB, Config
from danube_raft.raft.core import Core
from danube_raft.wire.local import Space

HAND_OVER_MS = 60_000
TRY_AGAIN_MS = 1_000
"""The pause after no voter could take over."""

log = logging.getLogger("danube_raft.space")


class DiskSpace:
    """The free space on this node's disk. `snapshot_bytes` is the size of its last snapshot. `handing_over` gets the reason for a transfer."""

    def __init__(self, config: Config, handing_over: Callable[[str, int], None]) -> None:
        self._handing_over = handing_over
        self.low = False
        self.free_bytes: int | None = None
        self.snapshot_bytes = 0
        self._low_space_bytes = config.low_space_bytes
        self._hand_over_at = 0
        self._last_reported = (False, -1)

    def measured(self, free_bytes: int) -> None:
        self.free_bytes = free_bytes
        wanted = max(self._low_space_bytes, 2 * self.snapshot_bytes)
        low = free_bytes < wanted + (wanted // 8 if self.low else 0)
        if low is not self.low:
            self.low = low
            fields = {"free_bytes": free_bytes, "wanted_bytes": wanted}
            if low:
                log.warning(
                    "the disk is nearly full (%d MiB free, %d MiB needed): refusing writes that need more space. Free some space.",
                    free_bytes // MIB,
                    wanted // MIB,
                    extra={"fields": fields},
                )
            else:
                log.info(
                    "the disk has enough space again (%d MiB free)",
                    free_bytes // MIB,
                    extra={"fields": fields},
                )

    def turn(self, core: Core, now: int) -> list[Space]:
        """Hand leadership over if that is due. Returns what the kv-server must know, if it has changed."""
        core.low_space = self.low
        if self.low and core.role == "leader" and now >= self._hand_over_at:
            refusal = core.transfer(0, now)
            self._hand_over_at = now + (HAND_OVER_MS if refusal is None else TRY_AGAIN_MS)
            if refusal is None:
                log.info("handing leadership over: the disk of this node is nearly full")
                self._handing_over("since its disk is nearly full", now)
        news = (self.low or core.leader_low_space or core.passive, core.passive_index)
        if news == self._last_reported:
            return []
        self._last_reported = news
        return [Space(*news)]
