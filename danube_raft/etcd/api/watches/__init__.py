"""The Watch service of the etcd port.

stream           the watches of one call
range_watch      one watch: turns the node's frames into responses
large_revision   holds a revision of many frames, within the node's memory
starts           limits how many watches start at the node at once
progress         progress responses
encoding         serializes responses, once for all watches that get the same events
"""
