# Runs a three-node cluster for development, on one host:
#
#   docker compose --file deploy/container/compose.yml up --build
#
# The nodes have no authentication, so keep their ports on 127.0.0.1. All three replicas share one
# disk. For production, see `kinfold init` in docs/install.md.
name: kinfold

x-node: &node
  image: kinfold
  # Only service `a` builds the image, because concurrent builds of the same tag conflict.
  pull_policy: never
  # Restarts the node after a crash or reboot. This includes exits after a failed fsync (code 74),
  # so check the log if a container keeps restarting.
  restart: unless-stopped
  # Must cover `stop_delay`, 10 s to drain requests, and the time to close the database.
  stop_grace_period: 2m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536

x-environment: &environment
  KINFOLD_SEEDS: a:8101,b:8101,c:8101
  KINFOLD_ACCESS_MODE: "off"

services:
  a:
    <<: *node
    build:
      context: ../..
      dockerfile: deploy/container/Containerfile
    environment:
      <<: *environment
      KINFOLD_NAME: a
      KINFOLD_ADVERTISE: a:8101
    volumes: ["a:/var/lib/kinfold"]
    ports: ["127.0.0.1:8101:8101"]
  b:
    <<: *node
    environment:
      <<: *environment
      KINFOLD_NAME: b
      KINFOLD_ADVERTISE: b:8101
    volumes: ["b:/var/lib/kinfold"]
    ports: ["127.0.0.1:8102:8101"]
  c:
    <<: *node
    environment:
      <<: *environment
      KINFOLD_NAME: c
      KINFOLD_ADVERTISE: c:8101
    volumes: ["c:/var/lib/kinfold"]
    ports: ["127.0.0.1:8103:8101"]

volumes:
  a:
  b:
  c:
