"""RocksDB's options for a log: entries are appended at the end and purged from the beginning."""

from __future__ import annotations

import rocksdict

WRITE_BUFFER_BYTES = 8 << 20
MAX_TOTAL_WAL_BYTES = 16 << 20
TARGET_SST_FILE_BYTES = 8 << 20
LEVEL_0_COMPACTION_TRIGGER = 2
MAX_LEVEL_1_BYTES = 16 << 20
"""Small files and levels release the disk space of purged entries early.

Purged entries stay on disk until a level-0 compaction reaches the tombstone and drops the files that it covers
completely. With these sizes, that happens after about 16 MiB of further writes, compared with hundreds of MiB with
RocksDB's defaults. Because entries arrive in order, RocksDB moves most files to the next level without rewriting them.
"""
BLOCK_CACHE_BYTES = 1 << 20
"""Entries are read in order and rarely twice, at startup or for a follower that lags. The default is 32 MiB."""
MAX_INFO_LOG_BYTES = 4 << 20
MAX_INFO_LOG_FILES = 5
"""Size and count limits of RocksDB's diagnostic LOG files, which grow by about 1.4 MiB per GiB of entries."""

MAX_MANIFEST_BYTES = 8 << 20
"""Size at which RocksDB starts a new MANIFEST, its record of created and deleted files. Startup reads all of it."""


def log_options() -> rocksdict.Options:
    """Options to open or create the database."""
    # Without raw mode, rocksdict would pickle some values, and reading them could execute code.
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    # RocksDB's default mode would silently drop everything after a corrupt WAL record.
    options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.tolerate_corrupted_tail_records())

    options.set_max_total_wal_size(MAX_TOTAL_WAL_BYTES)
    options.set_write_buffer_size(WRITE_BUFFER_BYTES)
    options.set_target_file_size_base(TARGET_SST_FILE_BYTES)
    options.set_level_zero_file_num_compaction_trigger(LEVEL_0_COMPACTION_TRIGGER)
    options.set_max_bytes_for_level_base(MAX_LEVEL_1_BYTES)

    table_options = rocksdict.BlockBasedOptions()
    table_options.set_block_cache(rocksdict.Cache(BLOCK_CACHE_BYTES))
    options.set_block_based_table_factory(table_options)

    options.set_max_background_jobs(2)
    # By default, opening starts 16 threads, whose stacks can exceed a resource limit on memory.
    options.set_max_file_opening_threads(2)

    options.set_keep_log_file_num(MAX_INFO_LOG_FILES)
    options.set_max_log_file_size(MAX_INFO_LOG_BYTES)
    options.set_max_manifest_file_size(MAX_MANIFEST_BYTES)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)

    # Entries are purged within minutes; compressing them costs more than the space is worth.
    options.set_compression_type(rocksdict.DBCompressionType.none())
    return options
