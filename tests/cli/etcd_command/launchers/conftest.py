"""Every launcher runs twice: with danube-raft from the start, and with a real etcd that danube-raft then replaces.

The run with etcd is also the control, because it shows that a test demands nothing that etcd does not provide.
"""

from contextlib import ExitStack, closing

import pytest

from tests.cli.etcd_command.launchers.containers import Engine, Images
from tests.cli.etcd_command.launchers.deployment import DANUBE_RAFT, Deployment
from tests.support.etcd.real_etcd_versions import etcd_program


@pytest.fixture(params=["new", "swapped"])
def deployment(request, tmp_path):
    program = DANUBE_RAFT if request.param == "new" else etcd_program("3.7")
    with closing(Deployment(tmp_path, program)) as deployment:
        yield deployment


@pytest.fixture(scope="session")
def images(tmp_path_factory):
    with closing(Images(tmp_path_factory.mktemp("images"))) as images:
        images.create_bases()
        yield images


@pytest.fixture
def engine(images, tmp_path):
    with ExitStack() as stack:
        yield Engine(images, tmp_path, stack)
