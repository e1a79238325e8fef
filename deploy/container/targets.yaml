# What the Prometheus of compose.yaml scrapes.
- labels: {job: holdfast-controller}
  targets: ["controller-1:7101", "controller-2:7101", "controller-3:7101"]
- labels: {job: holdfast-drone}
  targets: ["dr-a:7180", "dr-b:7180"]
- labels: {job: holdfast-proxy}
  targets: ["proxy:7190"]
