# Three regions on one machine: eu, us and ap. Each has a node, a Redis and a monitor. Redis
# replicates from eu to the others. README.md in this directory shows what to try.
#
# Everything uses plain text, so clients have no roles. Only this machine can reach it, through ports
# on its loopback address.
name: rendezvous

x-rendezvous: &rendezvous
  # Only `eu` builds the image. Services that build one tag at the same time get in each other's way.
  image: rendezvous-raft:0.12.0
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s
  restart: unless-stopped

services:
  # Region eu
  eu:
    <<: *rendezvous
    build: {context: ../..}
    environment:
      RENDEZVOUS_NAME: eu
      RENDEZVOUS_RAFT_ADDRESS: "eu:7602"
      RENDEZVOUS_ENDPOINTS: "eu:7600"
    ports: ["127.0.0.1:7600:7600", "127.0.0.1:7601:7601"]
    volumes: ["./rendezvous.toml:/etc/rendezvous/rendezvous.toml:ro", "eu:/var/lib/rendezvous"]
  redis-eu:
    image: redis:7
    command: [redis-server, --save, ""]
  monitor-eu:
    <<: *rendezvous
    environment:
      RENDEZVOUS_ENDPOINTS: "eu:7600,us:7600,ap:7600"
      RENDEZVOUS_HTTP_ADDRESS: "monitor-eu:7601"
    command: >-
      monitor run --service post-storage --region eu --datastore redis
      --endpoint redis://redis-eu:6379 --set primary=true

  # Region us
  us:
    <<: *rendezvous
    environment:
      RENDEZVOUS_NAME: us
      RENDEZVOUS_RAFT_ADDRESS: "us:7602"
      RENDEZVOUS_ENDPOINTS: "us:7600"
    ports: ["127.0.0.1:7610:7600", "127.0.0.1:7611:7601"]
    volumes: ["./rendezvous.toml:/etc/rendezvous/rendezvous.toml:ro", "us:/var/lib/rendezvous"]
  redis-us:
    image: redis:7
    command: [redis-server, --save, "", --replicaof, wan, "6379"]
  monitor-us:
    <<: *rendezvous
    environment:
      RENDEZVOUS_ENDPOINTS: "us:7600,eu:7600,ap:7600"
      RENDEZVOUS_HTTP_ADDRESS: "monitor-us:7601"
    command: >-
      monitor run --service post-storage --region us --datastore redis
      --endpoint redis://redis-us:6379

  # Region ap
  ap:
    <<: *rendezvous
    environment:
      RENDEZVOUS_NAME: ap
      RENDEZVOUS_RAFT_ADDRESS: "ap:7602"
      RENDEZVOUS_ENDPOINTS: "ap:7600"
    ports: ["127.0.0.1:7620:7600", "127.0.0.1:7621:7601"]
    volumes: ["./rendezvous.toml:/etc/rendezvous/rendezvous.toml:ro", "ap:/var/lib/rendezvous"]
  redis-ap:
    image: redis:7
    command: [redis-server, --save, "", --replicaof, wan, "6379"]
  monitor-ap:
    <<: *rendezvous
    environment:
      RENDEZVOUS_ENDPOINTS: "ap:7600,eu:7600,us:7600"
      RENDEZVOUS_HTTP_ADDRESS: "monitor-ap:7601"
    command: >-
      monitor run --service post-storage --region ap --datastore redis
      --endpoint redis://redis-ap:6379

  # Nodes reach each other, and Redis its primary, through this proxy. It delays each direction.
  wan:
    <<: *rendezvous
    environment: {ONE_WAY_MS: "40"}
    entrypoint: [tini, --, python, /wan.py]
    command:
      - wan:7612:eu:7602
      - wan:7622:us:7602
      - wan:7632:ap:7602
      - wan:6379:redis-eu:6379
    volumes: ["./wan.py:/wan.py:ro"]
    healthcheck: {disable: true}

  # Metrics: http://127.0.0.1:3000 shows the dashboards, without a login.
  prometheus:
    image: prom/prometheus:v3.5.0
    command: [--config.file=/etc/prometheus/prometheus.static.yml]
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["../prometheus:/etc/prometheus:ro"]
  grafana:
    image: grafana/grafana:12.1.0
    environment: {GF_AUTH_ANONYMOUS_ENABLED: "true", GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer}
    ports: ["127.0.0.1:3000:3000"]
    volumes: ["../grafana:/etc/grafana/provisioning:ro"]

volumes:
  eu:
  us:
  ap:
