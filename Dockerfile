# A node, a monitor and the command line in one image: docker build -t rendezvous-raft .

# For a release, name the base image by its digest: --build-arg PYTHON=python:3.14-slim@sha256:...
# Python 3.14.0 to 3.14.4 pause a node for garbage collection. --pull replaces such a cached image.
ARG PYTHON=python:3.14-slim

FROM ${PYTHON} AS build
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
WORKDIR /source
COPY pyproject.toml constraints.txt README.md CHANGELOG.md SECURITY.md LICENSE ./
COPY rendezvous_raft rendezvous_raft
COPY docs docs
COPY deploy deploy
COPY proto proto
# The versions that CI tests. The first command brings a pip that knows --build-constraint.
RUN python -m venv /opt/rendezvous \
    && /opt/rendezvous/bin/pip install --constraint constraints.txt pip \
    && /opt/rendezvous/bin/pip install --constraint constraints.txt \
       --build-constraint constraints.txt '.[server,cli,monitor,redis,postgres,mysql,mongodb,aws]'

FROM ${PYTHON}
ARG VERSION=0.12.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="rendezvous-raft" \
      org.opencontainers.image.description="A Raft-replicated, multi-region metadata store that prevents cross-service inconsistencies." \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"

# tini collects orphans and passes signals on; a node drains on SIGTERM.
RUN apt-get update \
    && apt-get install -y --no-install-recommends tini \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --system --gid 10001 rendezvous \
    && useradd --system --uid 10001 --gid 10001 --no-create-home \
       --home-dir /var/lib/rendezvous --shell /usr/sbin/nologin rendezvous \
    && install -d -m 0700 -o rendezvous -g rendezvous /var/lib/rendezvous

COPY --from=build /opt/rendezvous /opt/rendezvous
ENV PATH=/opt/rendezvous/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    RENDEZVOUS_CONFIG=/etc/rendezvous/rendezvous.toml \
    RENDEZVOUS_DATA_DIR=/var/lib/rendezvous

USER 10001:10001
WORKDIR /var/lib/rendezvous
VOLUME ["/var/lib/rendezvous"]
# gRPC, HTTP, Raft. The addresses to listen on come from the configuration.
EXPOSE 7600 7601 7602
# Asks /readyz of whatever the container runs, at the address in its flags, variables or settings.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 \
    CMD python -m rendezvous_raft.operations.admin.readiness || exit 1
ENTRYPOINT ["tini", "--", "rendezvous"]
CMD ["server", "run"]
