# A whole run in containers: three NATS servers, two syncers, the learners, an archiver and the
# dashboard. `make compose` starts it. See README.md; .env.example lists the variables.
name: decodiloco

# Docker keeps all output of a container unless it is given a limit.
x-logging: &logging
  driver: json-file
  options: {max-size: 20m, max-file: "5"}

x-role: &role
  image: ${DECODILOCO_IMAGE:-decodiloco:local}
  pull_policy: missing
  entrypoint: ["compose-role", "--service", "decodiloco"]
  user: ${USER_ID:-10001}:${GROUP_ID:-10001}
  networks: [run]
  logging: *logging
  env_file: [store.env]
  # /tmp is in memory. Merge results that do not fit into memory, checkpoints, a learner's copy of
  # the merged model and downloads from the Hugging Face hub go to the volume `scratch`.
  environment:
    TMPDIR: /var/tmp
    XDG_CACHE_HOME: /var/tmp
    HF_HOME: /var/tmp/huggingface
    COMMAND: ${COMMAND:-}
    LEARNERS: ${LEARNERS:-4}
  volumes:
    - ${RUN_FILE:-./run.toml}:/etc/decodiloco/run.toml:ro
    - ${PROJECT:-../examples/scripts}:/project
    - ${DATA_DIR:-./data}:/data:ro
    - store:/store
    - scratch:/var/tmp
  read_only: true
  tmpfs: [/tmp, /var/lib/decodiloco]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: ${ROLE_MEMORY:-2g}
  shm_size: ${ROLE_MEMORY:-2g} # a DataLoader's workers pass their batches through it
  pids_limit: 512
  # A role that has ended idles (see compose-role), and is unhealthy if it has failed.
  restart: unless-stopped
  healthcheck:
    test: ["CMD-SHELL", "! grep -sqvx 0 /tmp/exit-code"]
    interval: 10s
    retries: 1
  stop_grace_period: 30s
  # The object store is not among these, so that it can be left out. The roles wait for any store.
  depends_on:
    nats-1: {condition: service_healthy}
    nats-2: {condition: service_healthy}
    nats-3: {condition: service_healthy}

x-tool: &tool
  <<: *role
  profiles: [tools]
  entrypoint: ["compose-role", "decodiloco"]
  restart: "no"

x-nats: &nats
  image: ${NATS_IMAGE:-nats:2.15.1-alpine}
  command: ["-c", "/etc/nats/cluster.conf"]
  mem_limit: 1g
  restart: unless-stopped
  stop_grace_period: 45s
  networks: [run]
  logging: *logging
  # -Y off: BusyBox's wget would ask a proxy even for hosts in no_proxy.
  healthcheck:
    test: ["CMD", "wget", "-Y", "off", "-q", "-O", "-", "http://127.0.0.1:8222/healthz"]
    interval: 2s
    timeout: 2s
    retries: 30

services:
  # The tape is on all three; each inbox is on one.
  nats-1:
    <<: *nats
    environment: {SERVER_NAME: nats-1}
    volumes: ["./nats:/etc/nats:ro", "nats-1:/data"]
  nats-2:
    <<: *nats
    environment: {SERVER_NAME: nats-2}
    volumes: ["./nats:/etc/nats:ro", "nats-2:/data"]
  nats-3:
    <<: *nats
    environment: {SERVER_NAME: nats-3}
    volumes: ["./nats:/etc/nats:ro", "nats-3:/data"]

  # Only for a run.toml whose store_endpoint names it. It does not sync its writes.
  object-store:
    image: ${OBJECT_STORE_IMAGE:-chrislusf/seaweedfs:4.48}
    command:
      - mini
      - -dir=/data
      - -ip=object-store
      - -ip.bind=0.0.0.0
      - -s3.port=8333
      - -s3.port.iceberg=0
      - -s3.port.lance=0
      - -s3.autoCreateBucket=false
      - -admin.ui=false
      - -webdav=false
      - -master.telemetry=false
    env_file: [store.env]
    environment: {S3_BUCKET: decodiloco, NO_PROXY: "*", no_proxy: "*"}
    networks: [run]
    logging: *logging
    volumes: ["object-store:/data"]
    mem_limit: 2g
    restart: unless-stopped
    healthcheck:
      test: ["CMD", "wget", "-Y", "off", "-q", "-O", "-", "http://127.0.0.1:8333/healthz"]
      interval: 2s
      timeout: 2s
      retries: 30

  # Creates the run unless it already exists. The other roles wait for that by themselves.
  open:
    <<: *role
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      args:
        BASE: ${BASE_IMAGE:-python:3.15-slim-bookworm}
        EXTRAS: ${EXTRAS-hf}
        TORCH: ${TORCH:-torch==2.16.0}
        TORCH_INDEX: ${TORCH_INDEX:-}
        PIP_INDEX_URL: ${PIP_INDEX_URL:-}
        PIP_EXTRA_INDEX_URL: ${PIP_EXTRA_INDEX_URL:-}
        PIP_FIND_LINKS: ${PIP_FIND_LINKS:-}
        PIP_NO_INDEX: ${PIP_NO_INDEX:-}
    restart: "no"
    entrypoint: ["compose-role", "decodiloco"]
    command: ["open", "/etc/decodiloco/run.toml", "--exist-ok"]

  syncer-1:
    <<: *role
    command: ["syncer", "/etc/decodiloco/run.toml", "--id", "syncer-1"]
  syncer-2:
    <<: *role
    command: ["syncer", "/etc/decodiloco/run.toml", "--id", "syncer-2"]

  # docker compose --profile mergers up -d: computes the merges in place of the syncer.
  merger:
    <<: *role
    profiles: [mergers]
    command:
      - merger
      - /etc/decodiloco/run.toml
      - "--id"
      - m1
      - "--set"
      - here.threads=${MERGER_THREADS:-2}

  # The first LEARNERS of these train.
  learner-a:
    <<: *role
    command: ["learner", "/etc/decodiloco/run.toml", "--id", "a"]
  learner-b:
    <<: *role
    command: ["learner", "/etc/decodiloco/run.toml", "--id", "b"]
  learner-c:
    <<: *role
    command: ["learner", "/etc/decodiloco/run.toml", "--id", "c"]
  learner-d:
    <<: *role
    command: ["learner", "/etc/decodiloco/run.toml", "--id", "d"]
  learner-e:
    <<: *role
    command: ["learner", "/etc/decodiloco/run.toml", "--id", "e"]
  learner-f:
    <<: *role
    command: ["learner", "/etc/decodiloco/run.toml", "--id", "f"]
  learner-g:
    <<: *role
    command: ["learner", "/etc/decodiloco/run.toml", "--id", "g"]
  learner-h:
    <<: *role
    command: ["learner", "/etc/decodiloco/run.toml", "--id", "h"]

  # Only for the built-in trainer; a script evaluates its model itself.
  evaluator:
    <<: *role
    command: ["evaluator", "/etc/decodiloco/run.toml"]

  # Copies the tape to the store, so that the run survives the loss of all NATS servers.
  archive:
    <<: *role
    command: ["archive", "/etc/decodiloco/run.toml"]

  # docker compose logs page: the address of the dashboard, with its token.
  page:
    <<: *role
    hostname: localhost # for that address
    ports: ["127.0.0.1:${PAGE_PORT:-8642}:${PAGE_PORT:-8642}"]
    entrypoint: ["compose-role", "--service", "replay"]
    command: ["watch", "/etc/decodiloco/run.toml", "--host=0.0.0.0", "--port=${PAGE_PORT:-8642}"]

  # docker compose --profile watch up -d: Grafana on http://127.0.0.1:3000
  exporter:
    <<: *role
    profiles: [watch]
    command:
      - exporter
      - /etc/decodiloco/run.toml
      - --listen
      - 0.0.0.0:9464
      - --nats-disk=http://nats-1:8222
      - --nats-disk=http://nats-2:8222
      - --nats-disk=http://nats-3:8222
  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    profiles: [watch]
    networks: [run]
    logging: *logging
    volumes:
      - ./grafana/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./grafana/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    mem_limit: 1g
    restart: unless-stopped
    healthcheck:
      test: ["CMD", "wget", "-Y", "off", "-q", "-O", "-", "http://127.0.0.1:9090/-/healthy"]
      interval: 10s
      timeout: 2s
      retries: 6
  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    profiles: [watch]
    networks: [run]
    logging: *logging
    environment: {NO_PROXY: prometheus, no_proxy: prometheus}
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/datasource.yml:/etc/grafana/provisioning/datasources/decodiloco.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/decodiloco.yml:ro
      - ./grafana/dashboard.json:/var/lib/grafana/dashboards/decodiloco.json:ro
      - grafana:/var/lib/grafana
    mem_limit: 512m
    restart: unless-stopped
    healthcheck:
      test: ["CMD", "wget", "-Y", "off", "-q", "-O", "-", "http://127.0.0.1:3000/api/health"]
      interval: 10s
      timeout: 2s
      retries: 6

  # docker compose run --rm status | doctor | close | verify
  status:
    <<: *tool
    command: ["status", "/etc/decodiloco/run.toml"]
  doctor:
    <<: *tool
    command: ["doctor", "/etc/decodiloco/run.toml"]
  close:
    <<: *tool
    command: ["close", "/etc/decodiloco/run.toml"]
  verify:
    <<: *tool
    entrypoint: ["compose-role", "replay"]
    command: ["verify", "/etc/decodiloco/run.toml"]

  # docker compose run --rm replay state --merge 10 -o /project/merge-10.safetensors
  replay:
    <<: *tool
    working_dir: /etc/decodiloco # so that no command needs to name the run
    entrypoint: ["compose-role", "replay"]
    command: ["show", "/etc/decodiloco/run.toml"]

networks:
  run: {}

volumes:
  nats-1: {}
  nats-2: {}
  nats-3: {}
  object-store: {}
  store: {}
  scratch: {}
  prometheus: {}
  grafana: {}
