"""The Python drivers of `scripts/bench features` can time each of their features on danube-raft."""

import pytest

from tests.benchmarks import build
from tests.benchmarks.features.cases import FEATURES
from tests.benchmarks.features.drivers import Driver, Job
from tests.benchmarks.features.interfaces import INTERFACES
from tests.benchmarks.systems import DANUBE

DATA_KEYS = 500
VALUE_BYTES = 20
SIZE = 2


@pytest.mark.parametrize(("interface", "feature_count"), [("asyncio", 25), ("python", 25), ("req", 23)])
def test_driver_passes_its_own_checks_for_each_feature(danube_cluster, request, tmp_path, interface, feature_count):
    with danube_cluster.store(raw=True) as store:
        store.put_many((f"/data/{index:08d}", bytes(VALUE_BYTES)) for index in range(DATA_KEYS))
        revision = store.revision()
        store.put("/data/00000000", b"x" * VALUE_BYTES)
        store.put_many((f"/sample/{index:08d}", bytes(VALUE_BYTES)) for index in range(SIZE))
    command = [*INTERFACES[interface].command(DANUBE, build.ROOT), DANUBE, danube_cluster.endpoints]
    driver = Driver(command, tmp_path)
    request.addfinalizer(driver.stop)

    features = list(filter(driver.has, FEATURES))
    assert len(features) == feature_count
    for feature in features:
        scratch = f"/scratch/{feature}/"
        job = Job(
            feature, SIZE, VALUE_BYTES, 1, 0, "/data/", DATA_KEYS, revision, scratch, "/sample/", revision + 1, [0]
        )
        assert driver.run(job)["operations"] >= 1
