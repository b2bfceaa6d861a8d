"""The conversion of etcd's data directories: a bootstrap whose cluster starts with the state of etcd's database.

Invariants:

1. *One source.* At most one cluster is completed, and it starts from the database of its initialiser. This is the
   bootstrap's own invariant (`node/bootstrap/handler.py`).
2. *Complete.* That database holds every write that etcd has acknowledged (`etcd/files/completeness.py`), as shown by
   one report from every member.
3. *Current.* A report belongs to a node ID, and a plan names node IDs. A node locks etcd's database until it has fenced
   etcd, and takes a new ID at every start without the fence. A report therefore cannot outlive a run of etcd.
4. *Fenced.* A node fences etcd before it agrees to a plan, and all members agree before the cluster runs. A node
   removes its fence only while it is bound to no plan.
5. *Replicated.* The first configuration has all voters, so the cluster commits nothing and confirms no read until a
   majority has installed the initialiser's snapshot.
6. *Reversible.* No node fences etcd before the conversion has succeeded, and etcd's files keep their content.
7. *Compared.* The source converts its database only if no two members' databases differ in what both hold
   (`etcd/files/comparison.py`).

After `etcdutl snapshot restore`, "every member" and "all members" mean a majority with identical restores.

    phase.py          the steps of one node, and the rollback
    handler.py        the protocol between the nodes
    restores.py       why and how such a majority starts without the other members
    offer.py          what each node adds to its NodeInfo
    hasher.py         the child process that hashes the database
    converter.py      the child process that reads the database and writes the store
    job.py            runs either child process
    forecast.py       applies the same rules while etcd still runs
    etcd_detector.py  finds members on which etcd still runs

`storage/converted_dir.py` makes the steps on disk safe against crashes.
"""
