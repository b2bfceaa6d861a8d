"""`danube-raft-etcd`: starts a node from etcd's flags, environment variables and configuration file.

The command only translates. It produces ordinary settings, and the node never learns how it was started.

    __main__.py      the entry point
    main.py          runs the command
    flags.py         the table of all flags: translated, ignored or rejected
    values.py        the syntax of values, as Go parses them
    options.py       reads the command line and the `ETCD_*` variables
    config_file.py   reads the file of `--config-file`
    topology.py      the URLs of this member and of its peers, with etcd's defaults and checks
    translation.py   converts the options to settings
    check.py         `--check`: the same steps, without starting a node
    running_etcd.py  finds the etcd whose flags, variables and user `--check` takes
    usage.py         the output of `--help` and `--version`

The package does not import typer, because launchers wait for the node to start.
"""
