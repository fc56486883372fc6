"""Starts Kubernetes once for all tests here, and gives each test a namespace."""

from __future__ import annotations

import os
import subprocess
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest
from pod_release import HERE, KUBERNETES, REDIS_HOST, REDIS_PASSWORD, ROOT, Release, inside


@pytest.fixture(scope="session")
def kubernetes(tmp_path_factory):
    """Uses the cluster of `kubernetes.sh up` if one runs, and else starts and ends its own."""
    if os.geteuid() or not Path("/sys/fs/cgroup/cpuset").is_dir():
        pytest.skip("real pods need root and cgroup v1")
    with ExitStack() as stack:
        if inside("kubectl", "get", "nodes", check=False).returncode:
            stack.callback(subprocess.run, [KUBERNETES, "down"], check=True)
            subprocess.run([ROOT / "scripts/install/pods"], check=True)
            subprocess.run([KUBERNETES, "images"], check=True)
            subprocess.run([KUBERNETES, "up"], check=True)
        program = sys.executable, HERE / "pod_redis.py", REDIS_HOST, REDIS_PASSWORD
        redis = subprocess.Popen(
            [KUBERNETES, "run", *program],
            cwd=tmp_path_factory.mktemp("redis"),
            stdout=subprocess.DEVNULL,
        )
        stack.enter_context(redis)
        stack.callback(redis.terminate)
        yield


@pytest.fixture
def release(kubernetes, tmp_path):
    """A release that is not installed yet. Its namespace admits only restricted pods."""
    own = Release(f"test-{uuid.uuid4().hex[:6]}", tmp_path)
    subprocess.run([KUBERNETES, "disks"], check=True)
    inside("kubectl", "create", "namespace", own.namespace)
    level = "pod-security.kubernetes.io/enforce=restricted"
    inside("kubectl", "label", "namespace", own.namespace, level)
    yield own
    sys.stdout.write(own.kubectl("get", "pods", "--output", "wide").stdout)
    for name in own.kubectl("get", "pods", "--output", "name").stdout.split():
        sys.stdout.write(f"{name}:\n{own.kubectl('logs', name, '--tail=8', check=False).stdout}")
    own.kubectl("delete", "statefulset,deployment,cronjob,job", "--all", "--cascade=orphan")
    own.kubectl("delete", "pod", "--all", "--grace-period=1", "--wait=false")
    inside("kubectl", "delete", "namespace", own.namespace, "--wait=false")
