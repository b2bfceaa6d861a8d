"""The log of key delivery, whose failures repeat with every retry and can be caused by any host."""

from __future__ import annotations

import logging
from functools import partial

from danube_raft.log_rate_limiter import LogRateLimiter

log = logging.getLogger("danube_raft.key_delivery")
new_limited_log = partial(LogRateLimiter, log, max_lines=20, window_ms=30_000)
