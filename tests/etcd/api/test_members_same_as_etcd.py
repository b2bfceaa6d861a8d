"""One sequence of membership changes, as launchers make them, on `danube-raft-etcd` and on a real etcd."""

import json
import re
import urllib.request
from contextlib import suppress

import pytest

from danube_raft.etcd.grpc.call import Status
from tests.etcd.api.gateway import RESPONSE_TIMEOUT_S, post_json, reported_leader
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts
from tests.support.etcd.real_etcd_versions import etcd_program
from tests.support.nodes.real_node import START_S, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
UNKNOWN_ID = 12345


def get_text(address, path):
    with suppress(OSError), urllib.request.urlopen(f"http://{address}{path}", timeout=RESPONSE_TIMEOUT_S) as response:
        return response.read().decode()
    return ""


class Launcher:
    """Runs the members a and b of one cluster, and records responses with names in place of IDs and ports."""

    def __init__(self, command, hosts):
        self._command, self.hosts = (
            command,
            dict(zip("abcd", sorted(hosts, key=lambda host: host.peer_url), strict=True)),
        )
        self.peer_urls = {name: host.peer_url for name, host in self.hosts.items()}
        self.addresses = {name: self.hosts[name].address for name in "ab"}
        self.ids, self.responses = {}, {}

    def start(self, name, state, members):
        self.hosts[name].flags |= {
            "name": name,
            "advertise-client-urls": f"http://{self.addresses[name]},http://{name}.invalid:2379",
            **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), self.peer_urls[name]),
            "initial-cluster": ",".join(f"{member}={self.peer_urls[member]}" for member in members),
            "initial-cluster-state": state,
        }
        self.hosts[name].start(*self._command)

    def await_health(self, name):
        until(lambda: '"true"' in get_text(self.addresses[name], "/health"), f"the health of {name}", START_S)

    def call(self, name, path, retry_text=None, **fields):
        """Call a member. etcd reports UNAVAILABLE for 5 s after a peer has connected."""

        def attempt():
            if self.hosts[name].process.poll() is not None:
                return {"message": f"{name} has exited"}
            response = post_json(self.addresses[name], path, **fields)
            should_retry = response.get("code") == Status.UNAVAILABLE or (retry_text and retry_text in str(response))
            return not should_retry and response

        return until(attempt, f"{path} {fields}", START_S)

    def record(self, step, response):
        response = {name: value for name, value in response.items() if name != "error"}
        if "header" in response:
            response["header"] = response["header"] | {"raft_term": True}
        if "members" in response:
            member_ids = [int(member["ID"]) for member in response["members"]]
            assert member_ids == sorted(member_ids)
            response["members"] = sorted(response["members"], key=lambda member: member["peerURLs"])
        text = json.dumps(response)
        for kind, values in {"id": self.ids, "peer": self.peer_urls, "client": self.addresses}.items():
            for name, value in values.items():
                text = text.replace(value, f"{kind}-{name}")
        self.responses[step] = json.loads(text)

    def change(self, step, action, **fields):
        self.record(step, self.call("a", f"cluster/member/{action}", **fields))

    def add(self, name, **fields):
        response = self.call("a", "cluster/member/add", peerURLs=[self.peer_urls[name]], **fields)
        self.ids[name] = response["member"]["ID"]
        self.record(f"add {name}", response)

    def record_ids(self, step, name):
        """Record the IDs in the member's status, in other headers, and in its metrics."""
        status = self.call(name, "maintenance/status")
        responses = (
            status,
            self.call(name, "kv/put", key="YQ=="),
            self.call(name, "kv/range", key="YQ=="),
            self.call(name, "watch", create_request={"key": "YQ=="})["result"],
        )
        headers = [[response["header"]["cluster_id"], response["header"]["member_id"]] for response in responses]
        pattern = r'etcd_server_id\{server_id="(\w+)"'
        metric = until(lambda: re.search(pattern, get_text(self.addresses[name], "/metrics")), "the metric", START_S)
        self.record(step, {"headers": headers, "leader": status["leader"], "metric": str(int(metric[1], 16))})


def start_first_member(launcher):
    launcher.start("a", "new", "a")
    launcher.await_health("a")
    members = launcher.call("a", "cluster/member/list")
    launcher.ids |= {"a": members["header"]["member_id"], "cluster": members["header"]["cluster_id"]}
    launcher.record("list of the first member", members)


def change_unstarted_learner(launcher):
    launcher.add("b", isLearner=True)
    ids, urls = launcher.ids, launcher.peer_urls
    launcher.change("list with an unstarted member", "list", linearizable=True)
    launcher.change("add a second learner", "add", peerURLs=[urls["c"]], isLearner=True)
    launcher.change("add a bad URL", "add", peerURLs=["ftp://127.0.0.1:1"])
    launcher.change("add no URL", "add")
    launcher.change("add a used URL", "add", peerURLs=[urls["a"]])
    launcher.change("promote an unstarted learner", "promote", ID=ids["b"])
    launcher.change("promote a voter", "promote", ID=ids["a"])
    for action in ("promote", "remove"):
        launcher.change(f"{action} an unknown member", action, ID=UNKNOWN_ID)
    launcher.change("update an unknown member", "update", ID=UNKNOWN_ID, peerURLs=[urls["c"]])
    launcher.change("update to a used URL", "update", ID=ids["b"], peerURLs=[urls["a"]])
    launcher.change("update to two URLs", "update", ID=ids["b"], peerURLs=[urls["d"], urls["c"]])
    launcher.change("update to one URL", "update", ID=ids["b"], peerURLs=[urls["b"]])
    for target, member_id in (("learner", ids["b"]), ("unknown member", UNKNOWN_ID)):
        launcher.record(f"move to {target}", launcher.call("a", "maintenance/transfer-leadership", targetID=member_id))


def join_and_promote(launcher):
    launcher.start("b", "existing", "ab")
    launcher.record(
        "promote", {"code": launcher.call("a", "cluster/member/promote", "in sync", ID=launcher.ids["b"]).get("code")}
    )
    launcher.await_health("b")
    launcher.record("list on the new member", launcher.call("b", "cluster/member/list", linearizable=True))
    launcher.record_ids("IDs of the new member", "b")


def add_and_remove_unstarted_voter(launcher):
    launcher.add("c")
    launcher.change("promote an unstarted voter", "promote", ID=launcher.ids["c"])
    launcher.change("remove an unstarted voter", "remove", ID=launcher.ids["c"])


def move_member_and_lose_quorum(launcher):
    launcher.change("update a running member", "update", ID=launcher.ids["b"], peerURLs=[launcher.peer_urls["d"]])
    launcher.hosts["b"].stop()
    until(lambda: not reported_leader(launcher.addresses["a"]), "the loss of the quorum", START_S)
    launcher.change("list without a quorum", "list")
    launcher.peer_urls["b"] = launcher.peer_urls.pop("d")
    launcher.start("b", "existing", "ab")
    for name in "ab":
        launcher.await_health(name)
    launcher.change("list after the move", "list", linearizable=True)


def remove_leader(launcher):
    def has_moved():
        post_json(launcher.addresses["a"], "maintenance/transfer-leadership", targetID=launcher.ids["b"])
        return {reported_leader(address) for address in launcher.addresses.values()} == {launcher.ids["b"]}

    until(has_moved, "b to lead", START_S)
    launcher.record(
        "move the leader",
        post_json(launcher.addresses["b"], "maintenance/transfer-leadership", targetID=launcher.ids["b"]),
    )
    launcher.record_ids("IDs after the move", "a")
    # kubeadm sends the removal to the member that it removes.
    launcher.record("remove", launcher.call("b", "cluster/member/remove", ID=launcher.ids["b"]))
    launcher.record("exit of the removed member", {"code": launcher.hosts["b"].process.wait(START_S)})
    launcher.await_health("a")
    launcher.change("list after the removal", "list", linearizable=True)


def run_sequence(command, directory):
    with Hosts(directory, 4) as hosts:
        launcher = Launcher(command, hosts)
        start_first_member(launcher)
        change_unstarted_learner(launcher)
        join_and_promote(launcher)
        add_and_remove_unstarted_voter(launcher)
        move_member_and_lose_quorum(launcher)
        remove_leader(launcher)
        hosts.stop()
        return launcher.responses


def test_growing_and_shrinking_a_cluster_gives_etcds_responses(tmp_path):
    expected = run_sequence([etcd_program("3.7")], tmp_path / "etcd")
    actual = run_sequence(DANUBE_RAFT, tmp_path / "ours")
    assert actual["remove"]["members"] == expected["list after the removal"]["members"]
    if "members" not in expected["remove"]:
        # etcd stops without responding if a peer reports the removal before the member has applied it.
        del expected["remove"]
    differences = {step: (actual[step], expected[step]) for step in expected if actual[step] != expected[step]}
    assert not differences, "\n".join(f"{step}:\n  {ours}\n  {etcd}" for step, (ours, etcd) in differences.items())
