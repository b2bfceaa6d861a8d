"""The log-writer process: does the disk I/O for consensus, which must never block on the disk.

Start at `handler.py`; `snapshot_io.py` reads and writes snapshot chunks. The file formats are in `storage/`.
"""
