"""The detectors of faults in this node's disk and memory."""
