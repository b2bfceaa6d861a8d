"""Partial partitions, in which no node is completely isolated. Each shape defines which nodes can reach each other."""


def ring_partition(node_ids):
    """Return the connected pairs of Jepsen's majorities ring, and the distances at which nodes are connected.

    Each node reaches its nearest neighbours on both sides of the ring `node_ids` and, if necessary, the opposite node.
    Every node thus reaches a majority, and no two nodes reach the same majority.
    """
    node_count, half_node_count = len(node_ids), len(node_ids) // 2
    reachable_distances = set(range(1, half_node_count // 2 + 1))
    if half_node_count % 2:
        # With seven nodes there is no opposite node. Links are symmetric, so add one neighbour on each side.
        reachable_distances.add(half_node_count if node_count % 2 == 0 else half_node_count // 2 + 1)
    connected_pairs = {
        frozenset((node_ids[index], node_ids[(index + distance) % node_count]))
        for index in range(node_count)
        for distance in reachable_distances
    }
    return connected_pairs, sorted(reachable_distances)


def bridge_partition(node_ids):
    """Return the connected pairs and the two sides of a partition that only the first node of `node_ids` bridges."""
    bridge_node, *non_bridge_nodes = node_ids
    half_count = len(non_bridge_nodes) // 2
    sides = (non_bridge_nodes[:half_count], non_bridge_nodes[half_count:])
    connected_pairs = {
        frozenset((first_node, second_node))
        for side in sides
        for first_node in [bridge_node, *side]
        for second_node in side
        if first_node != second_node
    }
    return connected_pairs, (sorted(sides[0]), sorted(sides[1]))
