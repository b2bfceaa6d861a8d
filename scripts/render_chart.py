"""Renders the Kubernetes examples from the Helm chart, and copies the alert rules into the chart.

A chart can read only its own files. tests/helm/test_chart.py checks that the results are current.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
CHART = ROOT / "contrib/helm/danube-raft"
ALERTS = ROOT / "contrib/prometheus-alerts.yaml"
REPOSITORY, TAG = "registry.example.com/danube-raft", "0.13.0"

CLUSTER_HEADER = f"""\
# A three-node cluster as a StatefulSet. See "Deploy without Helm" in docs/operate/kubernetes.md.
# A change of the pod template restarts no pod until you run kubernetes-rollout.yaml.
# Over a cluster of five, this file stops two voters. Apply it to an existing cluster only by the steps of
# "Upgrade on Kubernetes" in docs/operate/upgrade.md.
#
# Build and push the image, and set `image:` below to its full name, with a tag that you never reuse:
#   docker build --file Containerfile --tag {REPOSITORY}:{TAG} .
#   docker push {REPOSITORY}:{TAG}
#
# Create the Secrets with the keys, and with the S3 location of the hourly backups:
#   danube-raft key new
#   age-keygen --output backup-identity.txt
#   age-keygen -y backup-identity.txt > backup-recipients.txt
#   kubectl create secret generic danube-raft --from-file=cluster.key --from-file=backup-recipients.txt
#   kubectl create secret generic danube-raft-backups --from-literal=DANUBE_RAFT_BACKUP_DIR=s3://BUCKET/danube-raft \\
#     --from-literal=AWS_REGION=REGION --from-literal=AWS_ACCESS_KEY_ID=ID --from-file=AWS_SECRET_ACCESS_KEY=FILE
#
# Keep admin.key and backup-identity.txt outside the cluster, and store a copy of cluster.key with your backups.
"""
ROLLOUT_HEADER = """\
# A Job that replaces the outdated pods of kubernetes.yaml, and preserves the quorum. Set the same `image:` here.
# See "Upgrade on Kubernetes" in docs/operate/upgrade.md.
"""


def notice(source: Path) -> str:
    return f"# Generated from {source.relative_to(ROOT)} by scripts/render_chart.py.\n#\n"


def render(helm: str, header: str, *templates: str) -> str:
    values = f"image.repository={REPOSITORY},image.tag={TAG},backup.existingSecret=danube-raft-backups"
    command = [helm, "template", "danube-raft", str(CHART), "--set", values]
    command += [f"--show-only=templates/{name}.yaml" for name in templates]
    output = subprocess.check_output(command, text=True)  # noqa: S603 -- the arguments are constants
    documents = re.split(r"(?m)^---\n# Source: .*\n", re.sub(r"(?m) +$|^  namespace: .*\n", "", output))[1:]
    return notice(CHART) + header + "---\n".join(f"{document.strip()}\n" for document in documents)


def generate_files(helm: str) -> dict[Path, str]:
    cluster_templates = ("service", "service-ready", "statefulset", "poddisruptionbudget")
    return {
        CHART / "files" / ALERTS.name: notice(ALERTS) + ALERTS.read_text(),
        ROOT / "examples/kubernetes.yaml": render(helm, CLUSTER_HEADER, *cluster_templates),
        ROOT / "examples/kubernetes-rollout.yaml": render(helm, ROLLOUT_HEADER, "rollout"),
    }


if __name__ == "__main__":
    for path, text in generate_files(shutil.which("helm") or sys.exit("error: helm is not on the PATH")).items():
        path.write_text(text)
