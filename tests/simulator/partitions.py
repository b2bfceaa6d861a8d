"""Partial partitions, in which no node is completely isolated. Each shape defines which nodes can reach each other."""


def ring_partition(ids):
    """Return the connected pairs of Jepsen's majorities ring, and the distances at which nodes are connected.

    Each node reaches its nearest neighbours on both sides of the ring `ids` and, if necessary, the opposite node. Every
    node thus reaches a majority, and no two nodes reach the same majority.
    """
    count, half = len(ids), len(ids) // 2
    distances = set(range(1, half // 2 + 1))
    if half % 2:
        # With seven nodes there is no opposite node. Links are symmetric, so add one neighbour on each side.
        distances.add(half if count % 2 == 0 else half // 2 + 1)
    pairs = {
        frozenset((ids[index], ids[(index + distance) % count])) for index in range(count) for distance in distances
    }
    return pairs, sorted(distances)


def bridge_partition(ids):
    """Return the connected pairs and the two sides of a partition that only the first node of `ids` bridges."""
    bridge_node, *others = ids
    half = len(others) // 2
    sides = (others[:half], others[half:])
    pairs = {frozenset((a, b)) for side in sides for a in [bridge_node, *side] for b in side if a != b}
    return pairs, (sorted(sides[0]), sorted(sides[1]))
