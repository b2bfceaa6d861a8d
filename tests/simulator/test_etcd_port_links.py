"""On the etcd port, a slow link costs only its own connection. `-s` prints the figures."""

from types import SimpleNamespace

import pytest

from danube_raft.etcd.grpc.call import Status
from danube_raft.etcd.grpc.frames import SETTING_STRUCT, UINT32, FrameType, Setting, pack_frame
from tests.simulator.etcd_port import cpu, slow_links
from tests.simulator.etcd_port.go_client import Call, Connection
from tests.simulator.etcd_port.link import MBIT, Link
from tests.simulator.etcd_port.load import start_run
from tests.simulator.etcd_port.slow_links import KB, MB, SlowClients
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.support.suite.seeds import series

pytestmark = pytest.mark.slow


def _assert_kept(verdict):
    print(verdict)
    if verdict.failures:
        pytest.fail(str(verdict), pytrace=False)


@pytest.mark.parametrize("seed", series(1, long=20))
def test_put_of_up_to_64_kib_takes_one_round_trip(seed):
    _assert_kept(slow_links.run_single_puts(seed))


@pytest.mark.parametrize("seed", series(1, long=10))
@pytest.mark.parametrize("activity", [SlowClients.upload, SlowClients.get, SlowClients.list, SlowClients.stop])
def test_bystanders_are_served_beside_slow_connections(activity, seed):
    _assert_kept(slow_links.run_bystanders(seed, activity))


@pytest.mark.parametrize("seed", series(1, long=10))
def test_burst_of_a_steady_slow_reader_is_served_in_full(seed):
    _assert_kept(slow_links.run_steady_reader(seed))


@pytest.mark.parametrize("seed", series(1, long=5))
def test_burst_of_gets_on_a_full_store_stays_within_the_limit(seed):
    _assert_kept(slow_links.run_get_burst(seed))


@pytest.mark.parametrize("seed", series(1, long=5))
def test_slow_lists_leave_the_memory_for_a_burst_of_puts(seed):
    _assert_kept(slow_links.run_put_burst_beside_lists(seed))


def test_link_limits_each_direction_to_its_bandwidth(monkeypatch):
    monkeypatch.setattr(cpu, "STEP_NS", slow_links.REAL_STEP_NS)
    with start_run(0) as run:
        (connection,) = run.connect(link=Link(8 * MBIT, 4 * MBIT, 10 * MS, socket_buffer_bytes=128 * KB))
        put = run.put(connection, MB, 10_000, b"/key")
        run.finish_calls()
        get = run.get(connection, b"/key", 10_000)
        run.finish_calls()

    assert put.status == get.status == Status.OK
    assert get.response_bytes > MB
    assert 1.02 < (put.ended_at - put.started_at) / SECOND < 1.2
    assert 2.02 < (get.ended_at - get.started_at) / SECOND < 2.2


def test_client_applies_a_new_initial_window_to_open_streams():
    schedule = Schedule()
    transport = SimpleNamespace(buffer=bytearray(), has_room=True, notify_port=lambda: None)
    connection = Connection(schedule, SimpleNamespace(connect=lambda *_: transport), "10.0.0.1")
    call = Call("/etcdserverpb.KV/Put", 10_000, schedule.now, on_end=None)
    call.add_message(bytes(60 * KB))
    connection.start(call)
    total_bytes = sum(map(len, call.unsent_parts))

    def count_sent_bytes_after(frame):
        for byte in frame:
            connection.receive(bytes([byte]))
        schedule.run_until(schedule.now + MS)
        return total_bytes - sum(map(len, call.unsent_parts))

    def pack_settings(window_bytes):
        settings = (Setting.MAX_CONCURRENT_STREAMS, 1), (Setting.INITIAL_WINDOW_SIZE, window_bytes)
        return pack_frame(FrameType.SETTINGS, 0, 0, b"".join(SETTING_STRUCT.pack(*setting) for setting in settings))

    assert count_sent_bytes_after(pack_settings(30 * KB)) == 30 * KB
    assert count_sent_bytes_after(pack_settings(8 * KB)) == 30 * KB
    assert count_sent_bytes_after(pack_frame(FrameType.WINDOW_UPDATE, 0, 1, UINT32.pack(10 * KB))) == 30 * KB
    assert count_sent_bytes_after(pack_settings(40 * KB)) == 50 * KB
