"""Defaults that scale to the volume of the data directory."""

import shutil

from danube_raft.config import MIB, Config, load, sources
from danube_raft.config.volume import VOLUME_DIVISORS, measure_volume_bytes, scale_defaults


def test_large_or_unknown_volume_keeps_the_declared_defaults():
    assert scale_defaults(4_096 * MIB) == {name: getattr(Config(), name) for name in VOLUME_DIVISORS}
    assert scale_defaults(0) == {}


def test_small_volume_scales_only_unspecified_settings(monkeypatch):
    monkeypatch.setattr(sources, "measure_volume_bytes", lambda _: 512 * MIB)
    assert load().low_space_bytes == 64 * MIB
    config = load(flags={"low_space_bytes": Config().low_space_bytes})
    assert (config.low_space_bytes, config.ballast_bytes) == (512 * MIB, 16 * MIB)


def test_missing_data_dir_is_measured_at_its_parent(tmp_path):
    assert measure_volume_bytes(str(tmp_path / "new" / "data")) == shutil.disk_usage(tmp_path).total
