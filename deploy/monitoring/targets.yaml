# The addresses of all controllers (--listen), drones and proxies (--metrics-listen). Prometheus notices a change.
- labels: {job: holdfast-controller, __scheme__: https}
  targets: ["10.0.0.1:7101", "10.0.0.2:7101", "10.0.0.3:7101"]
- labels: {job: holdfast-drone}
  targets: ["10.0.0.5:7180"]
- labels: {job: holdfast-proxy}
  targets: ["10.0.0.5:7190"]
