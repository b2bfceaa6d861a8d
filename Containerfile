# An image with one node of danube-raft. docs/deployment.md shows how to run it.

# The version of the package comes from git, so this stage has git and the whole checkout with its .git folder.
FROM docker.io/library/python:3.13 AS build
COPY . /source
RUN python -m venv --without-pip /opt/danube-raft
RUN pip --python /opt/danube-raft install --no-cache-dir --constraint /source/constraints.txt '/source[etcd]'

FROM docker.io/library/python:3.13-slim
COPY --from=build /opt/danube-raft /opt/danube-raft
# Settings that are mounted take the place of this file. As variables, these would win over them.
RUN mkdir -p /etc /var/lib/danube-raft && chown 1000:1000 /var/lib/danube-raft && printf '%s\n' \
    'data_dir: /var/lib/danube-raft' \
    'raft_listen: 0.0.0.0:7650' \
    'client_listen: 0.0.0.0:7750' \
    'health_listen: 0.0.0.0:7850' \
    > /etc/danube-raft.yaml
ENV PATH=/opt/danube-raft/bin:$PATH
USER 1000:1000
VOLUME /var/lib/danube-raft
EXPOSE 7650 7750 7850

# At its first start a node waits for the others, and with millions of keys each start takes minutes.
HEALTHCHECK --start-period=15m --interval=10s --timeout=5s CMD ["python", "-c", "\
import http.client, sys; \
node = http.client.HTTPConnection('127.0.0.1', 7850); \
node.request('GET', '/ready'); \
sys.exit(node.getresponse().status != 200)"]

# The node needs no init: as process 1 it handles signals, and collects the processes that it has started. If its kv-server is killed during
# a snapshot, a dead process stays in the list until the node ends, which does no harm.
ENTRYPOINT ["danube-raft"]
CMD ["node", "start", "--config", "/etc/danube-raft.yaml"]
