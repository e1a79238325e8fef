# TLS for the API of the cluster of compose.yaml. docs/operating/containers.md says how to use it.

x-client: &client
  environment:
    HOLDFAST_CA: /certs/ca.pem
  volumes: ["./certs/ca.pem:/certs/ca.pem:ro"]

services:
  controller-1:
    environment: &controller
      HOLDFAST_TLS_CERT: /certs/cert.pem
      HOLDFAST_TLS_KEY: /certs/key.pem
      HOLDFAST_PLAIN_TEXT: "false"
      # By which controllers trust each other's API.
      HOLDFAST_CA: /certs/ca.pem
    volumes:
      - ./certs/ca.pem:/certs/ca.pem:ro
      - ./certs/${HOLDFAST_NET_PREFIX:-10.77.0}.11.pem:/certs/cert.pem:ro
      - ./certs/${HOLDFAST_NET_PREFIX:-10.77.0}.11-key.pem:/certs/key.pem:ro
  controller-2:
    environment: *controller
    volumes:
      - ./certs/ca.pem:/certs/ca.pem:ro
      - ./certs/${HOLDFAST_NET_PREFIX:-10.77.0}.12.pem:/certs/cert.pem:ro
      - ./certs/${HOLDFAST_NET_PREFIX:-10.77.0}.12-key.pem:/certs/key.pem:ro
  controller-3:
    environment: *controller
    volumes:
      - ./certs/ca.pem:/certs/ca.pem:ro
      - ./certs/${HOLDFAST_NET_PREFIX:-10.77.0}.13.pem:/certs/cert.pem:ro
      - ./certs/${HOLDFAST_NET_PREFIX:-10.77.0}.13-key.pem:/certs/key.pem:ro
  init: *client
  dr-a: *client
  dr-b: *client
  proxy: *client
