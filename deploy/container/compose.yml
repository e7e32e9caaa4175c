# Runs a three-node cluster on one host:
#
#   docker compose --file deploy/container/compose.yml up --build
#
# All three replicas share one disk. In production, run each service on its own host and advertise
# addresses that the other nodes can reach.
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

x-seeds: &seeds a:8101,b:8101,c:8101

services:
  a:
    <<: *node
    build:
      context: ../..
      dockerfile: deploy/container/Containerfile
    environment:
      KINFOLD_NAME: a
      KINFOLD_ADVERTISE: a:8101
      KINFOLD_SEEDS: *seeds
      KINFOLD_REQUIRE_ALL_SEEDS: "true"
    volumes: ["a:/var/lib/kinfold"]
    ports: ["127.0.0.1:8101:8101"]
  b:
    <<: *node
    environment:
      KINFOLD_NAME: b
      KINFOLD_ADVERTISE: b:8101
      KINFOLD_SEEDS: *seeds
      KINFOLD_REQUIRE_ALL_SEEDS: "true"
    volumes: ["b:/var/lib/kinfold"]
    ports: ["127.0.0.1:8102:8101"]
  c:
    <<: *node
    environment:
      KINFOLD_NAME: c
      KINFOLD_ADVERTISE: c:8101
      KINFOLD_SEEDS: *seeds
      KINFOLD_REQUIRE_ALL_SEEDS: "true"
    volumes: ["c:/var/lib/kinfold"]
    ports: ["127.0.0.1:8103:8101"]

volumes:
  a:
  b:
  c:
