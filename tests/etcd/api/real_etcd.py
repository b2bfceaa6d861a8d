"""Three nodes of a real etcd, to compare with."""

import subprocess

from tests.etcd.api.gateway import await_another_leader, post_json, reported_leader, reported_leaders
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import Guard
from tests.support.nodes.real_node import START_S, until


class RealEtcd:
    """An etcd cluster whose members are named after their peer addresses, as in danube-raft."""

    def __init__(self, server, directory, nodes, flags=()):
        self._guard = Guard()
        ports = [f"127.0.0.1:{port}" for port in free_ports(2 * nodes)]
        self.addresses, peers = ports[:nodes], ports[nodes:]
        cluster = ",".join(f"{peer}=http://{peer}" for peer in peers)
        self._nodes = []
        self._directories = [directory / peer for peer in peers]
        for client, peer in zip(self.addresses, peers, strict=True):
            urls = {
                "listen-client-urls": client,
                "advertise-client-urls": client,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
            }
            options = {name: f"http://{address}" for name, address in urls.items()}
            options |= {
                "name": peer,
                "data-dir": directory / peer,
                "initial-cluster": cluster,
                "unsafe-no-fsync": "true",
            }
            with (directory / f"{peer}.log").open("wb") as log:
                command = [server, *(f"--{name}={value}" for name, value in options.items()), *flags]
                self._nodes.append(subprocess.Popen(command, stdout=log, stderr=log))
            self._guard.watch(self._nodes[-1].pid)

    def __enter__(self):
        until(lambda: all(map(reported_leader, self.addresses)), "etcd to elect", START_S)
        return self

    def __exit__(self, *_):
        for node in self._nodes:
            node.kill()
            node.wait()
        self._guard.close()

    def kill_leader(self):
        """Kill the leader permanently and wait for the failover."""
        (leader,) = reported_leaders(self.addresses)
        for node, address in zip(self._nodes, self.addresses, strict=True):
            if post_json(address, "maintenance/status")["header"]["member_id"] == leader:
                node.kill()
                node.wait()
                break
        await_another_leader(self.addresses, leader)

    def signal_member(self, member_index, signal_number):
        self._nodes[member_index].send_signal(signal_number)

    def stop_member(self, member_index):
        """Shut a member down cleanly, and return its database file."""
        self._nodes[member_index].terminate()
        self._nodes[member_index].wait(START_S)
        return self._directories[member_index] / "member" / "snap" / "db"

    def lose_quorum(self):
        """Kill all nodes except the first."""
        for node in self._nodes[1:]:
            node.kill()
            node.wait()
