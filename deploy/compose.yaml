# Three controllers, two drones and a proxy, each on its own address in a private network. Works with `docker compose` and with
# docker-compose 1.29.
#
# docs/operating/containers.md says how to use it.
#
# Settings, by environment:
#   HOLDFAST_TOKEN        an admin token; a new cluster is formed with it (required)
#   HOLDFAST_IMAGE        image of all containers (holdfast:dev)
#   HOLDFAST_NET_PREFIX   first three numbers of the network's addresses (10.77.0)
#   HOLDFAST_SCHEME       https with compose-tls.yaml, which says how (http)
#   HOLDFAST_LEASE        lease durations, fixed when the cluster is formed (renew=10s,soft=40s,hard=50s,expiry=60s)
#   PROMETHEUS_IMAGE      image of the profile `monitoring` (prom/prometheus:v2.53.0)

x-confined: &confined
  image: ${HOLDFAST_IMAGE:-holdfast:dev}
  restart: "no"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A leader hands over before it stops, and requests in flight are finished.
  stop_grace_period: 15s

x-admin-token: &admin-token
  HOLDFAST_TOKEN: "${HOLDFAST_TOKEN:?set it as docs/operating/containers.md says. To upgrade a cluster of 0.7, take it from 'holdfast tokens create compose --role admin' while that still runs}"

x-controller: &controller
  <<: *confined
  depends_on:
    secrets: { condition: service_completed_successfully }
  command:
    - holdfast-controller
    - --data-dir=/var/lib/holdfast
    - --files-dir=/var/lib/holdfast-files
    - --listen=0.0.0.0:7101
    - --peer-listen=0.0.0.0:7201
    - --default-cluster=${HOLDFAST_NET_PREFIX:-10.77.0}.31:8080
    - --auth=tokens
    - --bootstrap-token-file=/secrets/bootstrap-token
    # Backends and this machine's users reach the peer port, so it needs certificates.
    - --peer-ca=/secrets/ca.pem

x-controller-settings: &controller-settings
  # The API has no TLS, since its traffic stays on this machine's bridge. compose-tls.yaml adds it.
  HOLDFAST_PLAIN_TEXT: "true"

x-after-init: &after-init
  init: { condition: service_completed_successfully }

x-client-settings: &client-settings
  HOLDFAST_CONTROLLER: ${HOLDFAST_SCHEME:-http}://${HOLDFAST_NET_PREFIX:-10.77.0}.11:7101,${HOLDFAST_SCHEME:-http}://${HOLDFAST_NET_PREFIX:-10.77.0}.12:7101,${HOLDFAST_SCHEME:-http}://${HOLDFAST_NET_PREFIX:-10.77.0}.13:7101
  HOLDFAST_CLUSTER: ${HOLDFAST_NET_PREFIX:-10.77.0}.31:8080

x-drone: &drone
  image: ${HOLDFAST_IMAGE:-holdfast:dev}
  restart: "no"
  read_only: true
  depends_on: *after-init
  # For backends.
  tmpfs: [/tmp]
  # A drone ends its backends before it stops.
  stop_grace_period: 45s
  # The guard of each backend is PID 1 of a PID namespace, so that its death ends all the backend started. Making one
  # takes root and this capability; without them the guard finds a backend's processes by ancestry and environment instead.
  # Some hosts refuse mounts to containers all the same (AppArmor): then backends can reach each other's files.
  user: root
  cap_add: [SYS_ADMIN]
  environment:
    <<: *client-settings
    HOLDFAST_DATA_DIR: /var/lib/holdfast
    HOLDFAST_METRICS_LISTEN: 0.0.0.0:7180
    HOLDFAST_SHARED_USER: "true"
    # Isolation needs more privileges than this container has. Backends reach each other, so run only programs that you trust.
    HOLDFAST_ISOLATE_BACKENDS: "false"
    # Neither root nor the image's user, which owns the data directory.
    HOLDFAST_BACKEND_USER: "65533:65533"
    HOLDFAST_MOUNT_BASE: /mounts
    HOLDFAST_FILES_STORE: cluster://

services:
  # Writes the controllers' secrets and ends. Each `up` renews their certificates, which are valid for a year.
  secrets:
    <<: *confined
    healthcheck: { disable: true }
    network_mode: none
    environment: *admin-token
    command:
      - sh
      - -euc
      - |
        umask 077
        echo "$$HOLDFAST_TOKEN" >bootstrap-token
        rm -f ${HOLDFAST_NET_PREFIX:-10.77.0}.*.pem
        holdfast certs --dir . ${HOLDFAST_NET_PREFIX:-10.77.0}.11 ${HOLDFAST_NET_PREFIX:-10.77.0}.12 ${HOLDFAST_NET_PREFIX:-10.77.0}.13 >/dev/null
    # At this path a new volume belongs to the image's user.
    volumes: ["secrets:/var/lib/holdfast"]

  controller-1:
    <<: *controller
    environment:
      <<: *controller-settings
      HOLDFAST_ADVERTISE_URL: ${HOLDFAST_SCHEME:-http}://${HOLDFAST_NET_PREFIX:-10.77.0}.11:7101
      HOLDFAST_PEER_TLS_CERT: /secrets/${HOLDFAST_NET_PREFIX:-10.77.0}.11.pem
      HOLDFAST_PEER_TLS_KEY: /secrets/${HOLDFAST_NET_PREFIX:-10.77.0}.11-key.pem
    volumes: ["controller-1:/var/lib/holdfast", "files-1:/var/lib/holdfast-files", "secrets:/secrets:ro"]
    networks:
      holdfast: { ipv4_address: "${HOLDFAST_NET_PREFIX:-10.77.0}.11" }

  controller-2:
    <<: *controller
    environment:
      <<: *controller-settings
      HOLDFAST_ADVERTISE_URL: ${HOLDFAST_SCHEME:-http}://${HOLDFAST_NET_PREFIX:-10.77.0}.12:7101
      HOLDFAST_PEER_TLS_CERT: /secrets/${HOLDFAST_NET_PREFIX:-10.77.0}.12.pem
      HOLDFAST_PEER_TLS_KEY: /secrets/${HOLDFAST_NET_PREFIX:-10.77.0}.12-key.pem
    volumes: ["controller-2:/var/lib/holdfast", "files-2:/var/lib/holdfast-files", "secrets:/secrets:ro"]
    networks:
      holdfast: { ipv4_address: "${HOLDFAST_NET_PREFIX:-10.77.0}.12" }

  controller-3:
    <<: *controller
    environment:
      <<: *controller-settings
      HOLDFAST_ADVERTISE_URL: ${HOLDFAST_SCHEME:-http}://${HOLDFAST_NET_PREFIX:-10.77.0}.13:7101
      HOLDFAST_PEER_TLS_CERT: /secrets/${HOLDFAST_NET_PREFIX:-10.77.0}.13.pem
      HOLDFAST_PEER_TLS_KEY: /secrets/${HOLDFAST_NET_PREFIX:-10.77.0}.13-key.pem
    volumes: ["controller-3:/var/lib/holdfast", "files-3:/var/lib/holdfast-files", "secrets:/secrets:ro"]
    networks:
      holdfast: { ipv4_address: "${HOLDFAST_NET_PREFIX:-10.77.0}.13" }

  # Forms the cluster, creates the tokens of the drones and the proxy, and ends. It changes nothing that exists. Members get
  # the ids 1, 2, 3 in the order of the list.
  init:
    <<: *confined
    depends_on: [controller-1, controller-2, controller-3]
    healthcheck: { disable: true }
    # Owns the volumes of the tokens.
    user: root
    environment:
      <<: [*client-settings, *admin-token]
    volumes: ["drone-tokens:/tokens/drones", "proxy-token:/tokens/proxy"]
    command:
      - sh
      - -euc
      - |
        holdfast-init-once "$$@"
        holdfast cluster ready
        known=$$(holdfast tokens list --json)
        # create FILE ARGUMENTS: creates the token compose/FILE, unless both the cluster and the file have it.
        create() {
          file=/tokens/$$1 name=compose/$$1
          shift
          case $$known in *\""$$name"\"*)
            [ ! -s "$$file" ] || return 0
            holdfast tokens revoke "$$name" ;;
          esac
          holdfast tokens create "$$name" "$$@" >"$$file"
        }
        # The proxy is not root, and no other service has its volume.
        umask 022
        create proxy/token --role proxy
        umask 077
        create drones/dr-a --role drone --drone dr-a
        create drones/dr-b --role drone --drone dr-b
      - init
      - --members=${HOLDFAST_NET_PREFIX:-10.77.0}.11:7201,${HOLDFAST_NET_PREFIX:-10.77.0}.12:7201,${HOLDFAST_NET_PREFIX:-10.77.0}.13:7201
      - --lease=${HOLDFAST_LEASE:-renew=10s,soft=40s,hard=50s,expiry=60s}
    networks: [holdfast]

  dr-a:
    <<: *drone
    command: [holdfast-drone, --name=dr-a, --token-file=/tokens/dr-a, "--ip=${HOLDFAST_NET_PREFIX:-10.77.0}.21"]
    volumes: ["dr-a:/var/lib/holdfast", "mounts:/mounts", "drone-tokens:/tokens:ro"]
    networks:
      holdfast: { ipv4_address: "${HOLDFAST_NET_PREFIX:-10.77.0}.21" }

  dr-b:
    <<: *drone
    command: [holdfast-drone, --name=dr-b, --token-file=/tokens/dr-b, "--ip=${HOLDFAST_NET_PREFIX:-10.77.0}.22"]
    volumes: ["dr-b:/var/lib/holdfast", "mounts:/mounts", "drone-tokens:/tokens:ro"]
    networks:
      holdfast: { ipv4_address: "${HOLDFAST_NET_PREFIX:-10.77.0}.22" }

  proxy:
    <<: *confined
    depends_on: *after-init
    command: [holdfast-proxy, --token-file=/tokens/token]
    volumes: ["proxy-token:/tokens:ro"]
    environment:
      <<: *client-settings
      HOLDFAST_METRICS_LISTEN: 0.0.0.0:7190
    networks:
      holdfast: { ipv4_address: "${HOLDFAST_NET_PREFIX:-10.77.0}.31" }

  # In a profile, because it is the only image that is pulled from a registry.
  prometheus:
    <<: *confined
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v2.53.0}
    profiles: [monitoring]
    command: [--config.file=/holdfast/prometheus.yaml, --storage.tsdb.path=/prometheus]
    volumes:
      - ./monitoring/prometheus.yaml:/holdfast/prometheus.yaml:ro
      - ./monitoring/alerts.yaml:/holdfast/alerts.yaml:ro
      - ./container/targets.yaml:/holdfast/targets.yaml:ro
      - prometheus:/prometheus
    networks:
      holdfast: { ipv4_address: "${HOLDFAST_NET_PREFIX:-10.77.0}.41" }

volumes:
  controller-1:
  controller-2:
  controller-3:
  files-1:
  files-2:
  files-3:
  dr-a:
  dr-b:
  mounts:
  secrets:
  drone-tokens:
  proxy-token:
  prometheus:

networks:
  holdfast:
    driver: bridge
    ipam:
      config:
        - subnet: ${HOLDFAST_NET_PREFIX:-10.77.0}.0/24
