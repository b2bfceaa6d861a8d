"""`doctor` suggests turning off the copies of user records when an application shares /users/."""

from danube_raft import MetadataStore
from danube_raft_cli.diagnostics.checks import run_checks
from danube_raft_cli.diagnostics.survey import Surveyor
from tests.support.nodes.real_node import embedded_node


def test_doctor_advises_disabling_user_copies_if_app_keys_share_users_prefix(tmp_path, run):
    with embedded_node(tmp_path / "data") as node, MetadataStore(node.endpoint) as store:

        def advice():
            results = run_checks(Surveyor(store, node.endpoint).collect())
            return [result.step for result in results if result.check == "users prefix"]

        store.set_user("broker", write="/topics")
        assert not advice()
        store.put("/users/42", {"name": "a customer"})
        (step,) = advice()
        assert step.endswith("`danube-raft user copies disable`")
        assert run("user", "copies", "disable", "--endpoints", node.endpoint).out.endswith("deleted: 1\n")
        store.set_user("viewer", read="/topics")
        assert (store.keys("/users/"), list(store.users()), advice()) == (
            ["/users/42"],
            ["broker", "viewer"],
            [],
        )
        assert run("user", "copies", "enable", "--endpoints", node.endpoint).out.endswith("created: 2\n")
        assert advice()
