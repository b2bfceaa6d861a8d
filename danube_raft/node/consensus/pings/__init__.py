"""The periodic ping between members, which feeds the choice of the leader, the count of spare voters and `doctor`."""
