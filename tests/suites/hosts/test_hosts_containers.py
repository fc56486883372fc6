"""The Dockerfile builds, and deploy/docker/README.md works as printed.

Docker Compose is real. Podman stands in for Docker's engine, and `STAND_INS` for the images that
would come from a registry.
"""

from __future__ import annotations

import json
import re
import shutil

import pytest
import yaml
from printed_commands import Page
from private_network import OFFLINE_PIP, OPERATOR, ROOT, here

pytestmark = pytest.mark.slow

PAGE = Page("deploy/docker/README.md")
SERVICES = yaml.safe_load((ROOT / "deploy/docker/compose.yaml").read_text("utf-8"))["services"]
IMAGE = SERVICES["eu"]["image"]
BASE_IMAGE = re.search(r"^ARG PYTHON=(.*)", (ROOT / "Dockerfile").read_text("utf-8"), re.MULTILINE)[
    1
]
STAND_INS = {
    BASE_IMAGE: "COPY pip.conf /etc/\nCOPY wheels /wheels",
    SERVICES["redis-eu"]["image"]: r"""
        RUN apt-get update && apt-get install --yes redis-server
        ENTRYPOINT ["sh", "-c", "exec \"$@\" --protected-mode no", "-"]
    """,
    SERVICES["prometheus"]["image"]: """
        COPY prometheus /usr/bin/
        USER nobody
        ENTRYPOINT ["prometheus", "--storage.tsdb.path=/var/tmp/metrics"]
    """,
    SERVICES["grafana"]["image"]: 'STOPSIGNAL SIGKILL\nCMD ["sleep", "infinity"]',
}
"""What each image adds to a minimal Debian with Python. Grafana's container does nothing."""
ENGINE_FILES = {
    "/etc/containers/containers.conf": """
        [containers]
        cgroups = "disabled"
        keyring = false
        default_ulimits = ["nofile=16384:16384", "nproc=4096:4096"]
        [engine]
        pull_policy = "never"
        compat_api_enforce_docker_hub = false
        [network]
        network_backend = "netavark"
    """,
    "/etc/containers/storage.conf": """
        [storage]
        driver = "overlay"
        runroot = "/run/containers"
        graphroot = "/site/containers"
    """,
}
DOCKER = """#!/bin/sh
export DOCKER_HOST=unix:///run/podman/podman.sock
export BUILDAH_ISOLATION=chroot BUILDAH_FORMAT=docker
[ "$1" = compose ] || exec podman "$@"
shift
exec /site/docker-compose "$@"
"""


@pytest.fixture(scope="module")
def _engine(_site):
    operator = _site.operator
    for path, text in ENGINE_FILES.items():
        operator.write(path, text)
    operator.write("/usr/local/bin/docker", DOCKER, mode="755")
    shutil.copy(shutil.which("docker-compose"), _site.shared)
    here("tar", "-c", "-f", _site.shared / "debian.tar", "-C", _site.downloads / "image", ".")
    operator.write("/site/images/pip.conf", OFFLINE_PIP)
    operator.write("/site/images/sources.list", "deb [trusted=yes] file:/packages ./\n")
    operator.run("""
        cp -r /wheels /usr/bin/prometheus /site/images
        podman import --quiet --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' \\
          /site/debian.tar localhost/debian
        systemctl start podman.socket
    """)
    for image, steps in STAND_INS.items():
        recipe = f"FROM localhost/debian\nCOPY sources.list /etc/apt/\n{steps}\n"
        operator.write("/site/images/Dockerfile", recipe)
        operator.run(f"docker build --pull-never --layers=false --tag {image} /site/images")
    # Inside systemd-nspawn, Podman builds only with chroot, which its Docker API does not offer.
    # So the image is built here, and Compose gets --no-build.
    operator.run(f"""
        cd /site/source/deploy/docker
        docker build --pull-never --layers=false --tag {IMAGE} {SERVICES["eu"]["build"]["context"]}
    """)


@pytest.fixture
def docker(site, _engine):
    """Runs a command in the directory of the Compose file."""

    def run(command, **options):
        return site.operator.run(f"cd /site/source/deploy/docker\n{command}", **options)

    yield run
    run("for one in $(podman ps -aq); do podman logs --names --tail 2 $one; done", status=None)
    run("podman rm --all --force --time 0; podman network prune --force")


def test_compose_shows_a_wait_and_keeps_its_data(site, docker):
    def wait_for(command):
        site.operator.wait_for(f"cd /site/source/deploy/docker && {command}", timeout_s=300)

    up, health = PAGE.commands("")
    docker(up.replace("--build", "--no-build"))
    wait_for(health)
    register, blocked, write, wait, read = PAGE.commands("See a wait")
    docker(register)
    docker(blocked, status=5)
    docker(write)
    docker(wait)
    assert docker(read) == "hello\n"

    for region in ("eu", "us", "ap"):
        for service in (region, f"monitor-{region}"):
            wait_for(f"podman healthcheck run rendezvous-{service}-1")
    for block in PAGE.blocks("Addresses"):
        docker(block)
    api = "curl --silent --fail http://127.0.0.1:9090/api/v1"
    wait_for(f"{api}/query --data-urlencode 'query=sum(up) == 6' | grep value")
    assert json.loads(docker(f"{api}/rules"))["data"]["groups"]

    another = "docker compose exec eu rendezvous branch register --service posts --region eu"
    docker(PAGE.inline("Change it", "docker compose stop ap"))
    docker(f"{another} --request kept --timeout 1m")
    docker(PAGE.inline("Change it", "docker compose stop wan"))
    docker(f"! {another} --timeout 3s")
    docker(PAGE.inline("Change it", "docker compose start wan"))
    docker(f"{another} --timeout 1m")

    docker(PAGE.inline("Stop it", "docker compose down"))
    docker("docker compose up --detach eu us ap wan")
    wait_for(health)
    assert "posts" in docker("docker compose exec ap rendezvous request show kept")


def test_the_image_checks_the_health_of_a_node_with_tls(site, docker):
    site.operator.run(f"""
        rendezvous cluster create shop --member eu-1={OPERATOR}@eu
        chown -R 10001 shop/eu-1
        docker run --detach --name node --network host --read-only \\
          --volume "$PWD/shop/eu-1/settings.toml:/etc/rendezvous/rendezvous.toml:ro" \\
          --volume "$PWD/shop/eu-1:/etc/rendezvous/tls:ro" {IMAGE}
        shop/operator/env rendezvous check health --wait 5m
    """)
    site.operator.wait_for("podman healthcheck run node")
    docker("kill -STOP $(pgrep --parent $(podman inspect --format '{{.State.Pid}}' node))")
    assert re.search("unhealthy|exceeded timeout", docker("! podman healthcheck run node"))
