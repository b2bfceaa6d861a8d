"""The seeded model test of key agreement.

The model runs the real `KeyAgreement`. Each request and each response is a separate step, so that any message can be
delayed, also past the death of its sender or a restart of its receiver. TLS would prevent the latter.
"""

import random
from functools import partial

import pytest

from danube_raft.node.key_delivery.agreement import KeyAgreement
from danube_raft.wire.credentials import encode_key_file
from danube_raft.wire.key_delivery import DeliverKey, KeyWanted
from tests.support.suite.seeds import series

FAULTY_STEPS = 600
MAX_HEALING_STEPS = 20_000


class ModelNode:
    def __init__(self, address, seeds, may_generate=True):
        self.address, self.seeds, self.may_generate = address, seeds, may_generate
        self.saved_keys = ()
        self.agreement = None
        self.process = None
        """Identifies the running process; None while the node is down."""
        self.tasks = []

    @property
    def keys(self):
        return self.saved_keys or (self.agreement.keys if self.agreement else ())


class Model:
    def __init__(self, seed, nodes, agreement_type=KeyAgreement):
        self.random = random.Random(seed)
        self.nodes = {node.address: node for node in nodes}
        self.agreement_type = agreement_type
        self.in_flight = []
        """(speed, action). A few messages are far slower than the others."""

    def start(self, node):
        node.process = object()
        if not node.saved_keys:
            node.agreement = self.agreement_type(node.address, node.seeds, node.may_generate, self.random.randbytes)

    def crash(self, node, *, wipe):
        node.process, node.agreement, node.tasks = None, None, []
        node.saved_keys = () if wipe else node.saved_keys

    def deliver(self, keys, address):
        greeting = yield address, None
        if isinstance(greeting, KeyWanted):
            yield address, DeliverKey(greeting.ticket, encode_key_file(keys))

    def advance(self, node):
        """Take the next step that the node would take by itself."""
        if node.process is None:
            self.start(node)
        elif node.agreement and node.agreement.keys:
            node.saved_keys, node.agreement = node.agreement.keys, None
        elif node.agreement and not node.tasks:
            self.spawn(node, node.agreement.attempt_generation())
        elif node.saved_keys and len(node.tasks) < len(node.seeds):
            self.spawn(node, self.deliver(node.saved_keys, self.random.choice(node.seeds)))

    def spawn(self, node, task):
        node.tasks.append(task)
        self.resume(node, node.process, task, None)

    def resume(self, node, process, task, response):
        if node.process is not process:
            return
        try:
            address, request = task.send(response)
        except StopIteration:
            node.tasks.remove(task)
            return

        def arrive():
            reply = self.respond(self.nodes[address], request)
            self.post(lambda: self.resume(node, process, task, reply))

        self.post(arrive)

    def respond(self, node, request):
        if node.agreement is None:
            return "no listener"
        return node.agreement.greeting if request is None else node.agreement.handle_request(request)

    def post(self, action):
        self.in_flight.append((self.random.choice((1, 1, 1, 0.1)), action))

    def step(self, fault_rate):
        node = self.random.choice(list(self.nodes.values()))
        # Faults are aimed at the holders of a key, because only they can leave a key behind.
        if self.random.random() < fault_rate * (5 if node.keys else 0.2):
            self.crash(node, wipe=self.random.random() < 0.8)
        elif self.in_flight and self.random.random() < 0.6:
            index = self.random.randrange(len(self.in_flight))
            if self.random.random() < self.in_flight[index][0]:
                self.in_flight.pop(index)[1]()
        else:
            self.advance(node)

    @property
    def distinct_keys(self):
        return {node.keys for node in self.nodes.values()} - {()}

    def run(self, steps, fault_rate=0.0):
        for _ in range(steps):
            self.step(fault_rate)
            assert len(self.distinct_keys) <= 1, "two nodes hold different keys"

    def run_until_all_have_key(self):
        for _ in range(MAX_HEALING_STEPS):
            if all(node.saved_keys for node in self.nodes.values()):
                return
            self.run(1)
        raise AssertionError("some node has no key although the faults have ended")


def run_with_faults(seed, agreement_type=KeyAgreement):
    addresses = ("a:1", "b:1", "c:1", "d:1", "e:1")[: (1, 2, 2, 2, 3, 3, 3, 5)[seed % 8]]
    model = Model(seed, [ModelNode(address, addresses) for address in addresses], agreement_type)
    try:
        model.run(FAULTY_STEPS, fault_rate=model.random.choice((0.005, 0.01, 0.03)))
        model.run_until_all_have_key()
    except AssertionError as error:
        error.add_note(f"seed {seed}")
        raise


@pytest.mark.slow
def test_nodes_converge_on_one_key_despite_crashes_and_wipes():
    for seed in series(150, long=5_000):
        run_with_faults(seed)


class _AgreementThatKeepsItsTicket(KeyAgreement):
    def handle_request(self, request):
        greeting, reply = self.greeting, super().handle_request(request)
        self.greeting = greeting
        return reply


class _AgreementThatIgnoresTickets(KeyAgreement):
    def _is_valid(self, ticket):
        return not self.keys


class _AgreementWithOnePass(KeyAgreement):
    def handle_request(self, request):
        reply = super().handle_request(request)
        return reply if isinstance(request, DeliverKey) else reply._replace(accepted=True)


@pytest.mark.parametrize("bug", [_AgreementThatKeepsItsTicket, _AgreementThatIgnoresTickets, _AgreementWithOnePass])
def test_model_detects_a_weakened_protocol(bug):
    def run_all_seeds():
        for seed in range(600):
            run_with_faults(seed, bug)

    with pytest.raises(AssertionError, match="different keys"):
        run_all_seeds()


AB, ABC = ("a:1", "b:1"), ("a:1", "b:1", "c:1")


@pytest.mark.parametrize(
    "nodes",
    [
        [("a:1", ("a:1",), False)],
        [("a:1", AB, False), ("b:1", AB, True)],
        [("a:1", AB, True), ("b:1", AB, False)],
        [("a:1", AB, True), ("b:1", ABC, True), ("c:1", ABC, True)],
        [("a:1", ("b:1",), True), ("b:1", AB, True)],
    ],
    ids=["lone joiner", "lowest joins", "other joins", "different lists", "not among its seeds"],
)
def test_no_key_is_generated_unless_all_nodes_found_one_cluster(nodes):
    model = Model(1, [ModelNode(*node) for node in nodes])
    model.run(2_000)
    assert not model.distinct_keys


@pytest.mark.parametrize("may_generate", [True, False])
def test_wiped_nodes_wait_for_the_only_holder_while_it_is_down(may_generate):
    model = Model(1, [ModelNode(address, ABC) for address in ABC])
    model.run_until_all_have_key()
    keys = model.distinct_keys
    *wiped_nodes, holder = model.nodes.values()
    for node in wiped_nodes:
        model.crash(node, wipe=True)
        node.may_generate = may_generate
    model.crash(holder, wipe=False)
    model.in_flight.clear()
    for _ in range(200):
        for node in wiped_nodes:
            model.advance(node)
        while model.in_flight:
            model.in_flight.pop()[1]()
    assert not any(node.keys for node in wiped_nodes)
    model.run_until_all_have_key()
    assert model.distinct_keys == keys


def test_node_recognises_itself_under_another_name():
    nodes = [ModelNode(address, AB) for address in ("z:1", "y:1")]
    model = Model(1, nodes)
    model.nodes = dict(zip(AB, nodes, strict=True))
    model.run_until_all_have_key()
    assert len(model.distinct_keys) == 1


def test_nodes_agree_although_their_spellings_sort_differently():
    a, b = ModelNode("a:1", ("a:1", "B:1")), ModelNode("b:1", ("A.:01", "b:1"))
    model = Model(0, [a, b])
    model.nodes |= {"A.:01": a, "B:1": b}
    model.run_until_all_have_key()


def model_with_second_url(second_url_leads_to):
    """The first address of the member `b:1` is unreachable."""
    a, b = (ModelNode(address, AB) for address in AB)
    model = Model(0, [a, b], partial(KeyAgreement, member_urls=[("http://a:1",), ("http://b:1", "http://other:1")]))
    unreachable = ModelNode("b:1", AB)
    unreachable.process = object()
    model.nodes |= {"b:1": unreachable, "other:1": model.nodes[second_url_leads_to]}
    model.run(500)
    return model


def test_member_may_confirm_at_its_second_url():
    assert model_with_second_url("b:1").nodes["a:1"].keys


def test_url_that_leads_to_another_member_does_not_confirm():
    assert not model_with_second_url("a:1").distinct_keys
