"""Field values for the fuzzer, selected by the protocol declarations.

There is one pool of candidates: boundary numbers, strings, bytes, the constants that `wire/` defines, and the samples
of every operation and message (`wire_samples.py`). Each argument's validator selects the candidates that it accepts,
and the decoder does the same for each field of a peer message. A new operation or message therefore needs no change
here. Transaction conditions and steps are built in the same way, from the declarations in `wire/transactions.py`.
"""

from itertools import chain

from danube_raft.errors import Rejected
from danube_raft.wire import arguments, client, codec, entry, limits, peer, transactions
from danube_raft.wire.declarations import REQUIRED
from tests.support.compatibility.wire_samples import HEADER, PEER, REQUESTS

FUZZ_PREFIX = "/fuzz"
"""The prefix of the fuzzer's own keys."""

_INTEGERS = [
    edge + step for edge in (0, 1 << 8, 1 << 16, 1 << 31, 1 << 32, limits.MAX_INTEGER, 1 << 63) for step in (-1, 0, 1)
]
_TEXTS = [
    "",
    "/",
    FUZZ_PREFIX,
    f"{FUZZ_PREFIX}/a",
    f"{FUZZ_PREFIX}/b/c",
    f"{FUZZ_PREFIX}/\0",
    f"{FUZZ_PREFIX}/é\N{GRINNING FACE}",
    "\U0010ffff",
    "127.0.0.1:1",
    FUZZ_PREFIX.ljust(limits.MAX_KEY_BYTES, "k"),
    "k" * (limits.MAX_KEY_BYTES + 1),
]
_BYTES = [b"", b"v", bytes(32), bytes(65_536)]
_LARGE_VALUE = bytes(limits.DEFAULT_MAX_REQUEST_BYTES - 1_000)
TXN_PART_SIZES = (0, 1, 2, 5, limits.DEFAULT_MAX_TXN_STEPS)
"""The possible numbers of conditions or steps in a transaction."""


def _string_constants(module):
    """Yield the short strings that a module defines, such as member kinds, actions and consistency levels."""
    for value in vars(module).values():
        if isinstance(value, tuple):
            yield from (item for item in value if isinstance(item, str))
        elif isinstance(value, str) and len(value) < 20:
            yield value


def _build_pool():
    samples = chain(*(sample_arguments for sample_arguments, _ in REQUESTS.values()), *PEER)
    words = chain(*map(_string_constants, (arguments, client, entry, transactions)))
    lists = [
        (FUZZ_PREFIX,) * limits.MAX_WATCH_PREFIXES,
        ("",) * (limits.MAX_WATCH_PREFIXES + 1),
        ((1, 0),) * limits.MAX_LEASES_PER_COMMAND,
        (),
    ]
    candidates = [None, True, False, 0.5, *_INTEGERS, *_TEXTS, *_BYTES, *words, *lists, *samples]
    # Deduplicate by encoding, because 1 equals True.
    return list({codec.pack(value): value for value in candidates}.values())


POOL = _build_pool()


def _is_accepted(check, value):
    try:
        check("", value)
    except Rejected:
        return False
    return True


class ValueGenerator:
    """Draws field values from the pool.

    `cluster_info` adds numbers from the target cluster, such as its IDs, term and revision. With `allow_large`, values
    may be nearly as large as the request limit.
    """

    def __init__(self, cluster_info=(), allow_large=True):
        self.pool = [*POOL, *cluster_info, *([_LARGE_VALUE] if allow_large else [])]
        self._accepted_cache = {}
        self._builders = {
            transactions.check_conditions: self._conditions,
            transactions.check_branch: self._steps,
            transactions.check_read_only_branch: self._reads,
        }
        self._field_cache = {}

    def accepted_values(self, check):
        """Return the values in the pool that pass an argument's validator."""
        values = self._accepted_cache.get(check)
        if values is None:
            values = self._accepted_cache[check] = [value for value in self.pool if _is_accepted(check, value)]
            assert values, f"no candidate passes {check.__name__}: give the operation a sample in wire_samples.py"
        return values

    def valid_arguments(self, declarations, rng):
        """Return arguments that an operation accepts. Trailing optional arguments may be omitted."""
        required_count = sum(argument.default is REQUIRED for argument in declarations)
        argument_count = rng.randint(required_count, len(declarations))
        return tuple([self._choose(argument.check, rng) for argument in declarations[:argument_count]])

    def _choose(self, check, rng):
        builder = self._builders.get(check)
        return rng.choice(self.accepted_values(check)) if builder is None else builder(rng)

    def _conditions(self, rng):
        """Return random transaction conditions, sometimes the maximum number."""
        conditions = []
        for field in rng.choices(list(transactions.FIELDS), k=rng.choice(TXN_PART_SIZES)):
            key_check = arguments.check_prefix if field == transactions.EMPTY else arguments.check_key
            condition = field, self._choose(key_check, rng), self._choose(transactions.FIELDS[field], rng)
            if field not in (transactions.EXISTS, transactions.EMPTY) and rng.random() < 0.5:
                end = rng.choice((None, FUZZ_PREFIX, ""))
                condition = field, rng.choice(list(transactions.RELATIONS)), condition[1], end, condition[2]
            conditions.append(condition)
        return tuple(conditions)

    def _steps(self, rng):
        """Return random transaction steps, sometimes the maximum number.

        Half of the results repeat one read, because random writes soon repeat a key, which is invalid.
        """
        names, size = list(transactions.STEPS), rng.choice(TXN_PART_SIZES)
        if rng.random() < 0.5:
            return (self._step(rng.choice(("get", "range")), rng),) * size
        steps = ()
        if rng.random() < 0.1:
            steps = ((transactions.TXN, self._conditions(rng), (self._step("get", rng),), self._steps(rng)),)
            steps = steps if _is_accepted(transactions.check_branch, steps) else ()
        for name in rng.choices(names, k=size):
            extended = (*steps, self._step(name, rng))
            steps = extended if _is_accepted(transactions.check_branch, extended) else steps
        return steps

    def _reads(self, rng):
        """Return the steps of a read-only transaction."""
        return tuple([self._step(name, rng) for name in rng.choices(("get", "range"), k=rng.choice(TXN_PART_SIZES))])

    def _step(self, name, rng):
        return name, *self.valid_arguments(transactions.STEPS[name].arguments, rng)

    def widest_arguments(self, declarations, rng):
        """Return valid arguments that select as much data as possible: the shortest prefix and the lowest revision."""
        values = list(self.valid_arguments(declarations, rng))
        for position, argument in enumerate(declarations[: len(values)]):
            accepted = self.accepted_values(argument.check)
            texts = [value for value in accepted if isinstance(value, str)]
            numbers = [value for value in accepted if type(value) is int]
            if texts:
                values[position] = min(texts, key=len)
            elif numbers and argument.default is REQUIRED:
                values[position] = min(numbers)
        return tuple(values)

    def mutate_message(self, sample, rng):
        """Return a copy of the peer message `sample`, with random values in about half of its fields."""
        changed_fields = {
            name: rng.choice(self._decodable_values(sample, name)) for name in sample._fields if rng.random() < 0.5
        }
        return sample._replace(**changed_fields)

    def _decodable_values(self, sample, name):
        """Return the values of the field `name` with which the message still decodes."""
        key = (type(sample), name)
        values = self._field_cache.get(key)
        if values is None:
            values = self._field_cache[key] = [
                value for value in self.pool if _is_decodable(sample._replace(**{name: value}))
            ]
        return values


def _is_decodable(message):
    try:
        peer.unpack(peer.pack(HEADER, message))
    except codec.Malformed:
        return False
    return True
