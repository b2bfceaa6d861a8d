# A container image that runs one danube-raft node. See docs/operate/containers.md for usage.

# The package version is derived from git, so the build stage needs git and the whole checkout, including .git.
FROM docker.io/library/python:3.13 AS build
COPY . /source
RUN python -m venv --without-pip /opt/danube-raft
RUN pip --python /opt/danube-raft install --no-cache-dir --no-compile --constraint /source/constraints.txt '/source[etcd,s3,age]'

# The health checks of compose files run etcdctl, and restore scripts run etcdutl. Both are static programs.
FROM gcr.io/etcd-development/etcd:v3.6.14 AS etcd-release

FROM docker.io/library/python:3.13-slim AS programs
COPY --from=build /opt/danube-raft /opt/danube-raft
# The base image has no bytecode, so with a read-only root every process would compile what it imports. Unlike a
# timestamp, a hash stays valid if the builder rewrites the times of the files.
RUN python -m compileall -q -f --invalidation-mode checked-hash /usr/local/lib /opt/danube-raft/lib
COPY --from=etcd-release /usr/local/bin/etcdctl /usr/local/bin/etcdctl
COPY --from=etcd-release /usr/local/bin/etcdutl /usr/local/bin/etcdutl
RUN ln -s /opt/danube-raft/bin/danube-raft-etcd /usr/local/bin/etcd
ENV PATH=/opt/danube-raft/bin:$PATH

# `--target etcd` builds a replacement for etcd's image. Like that image, it has no entry point, so that a command can
# start with `etcd`, and it runs as root, who owns the data directories that etcd's containers leave behind.
FROM programs AS etcd
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]

FROM programs
# image.json enables the defaults of cli/container_image.py. Environment variables would override a mounted file.
# Group 0 may write to the volume, because OpenShift runs a container as an arbitrary user in that group. Other
# users must see that it is empty, or a node with its data elsewhere would take it for an unreadable store.
RUN mkdir -p /etc /var/lib && mkdir -m 0775 /var/lib/danube-raft && chown 1000:0 /var/lib/danube-raft \
    && echo '# Mount your own configuration over this file.' > /etc/danube-raft.yaml \
    && echo '{"config": "/etc/danube-raft.yaml", "volume": "/var/lib/danube-raft"}' > /opt/danube-raft/image.json
USER 1000:1000
VOLUME /var/lib/danube-raft
EXPOSE 7650 7750 7850

# The start period is long because a new node waits for its peers, and loading millions of keys takes minutes.
HEALTHCHECK --start-period=15m --interval=10s --timeout=5s CMD ["python", "-c", "\
import http.client, sys; \
node = http.client.HTTPConnection('127.0.0.1', 7850); \
node.request('GET', '/ready?exclude=NOSPACE'); \
sys.exit(node.getresponse().status != 200)"]

# No init process is needed: as PID 1, the node handles signals and reaps orphans.
ENTRYPOINT ["danube-raft"]
CMD ["node", "start"]
