# Three controllers. docs/operating/containers.md says how to use these files, and what was checked of them.
apiVersion: v1
kind: ConfigMap
metadata:
  name: holdfast
data:
  # HOST:PORT at which users reach the proxies. Drones are started with the same --cluster.
  cluster: holdfast-proxy:8080
---
apiVersion: v1
kind: Service
metadata:
  name: holdfast-peers
spec:
  clusterIP: None
  # A controller is ready only when there is a leader, and to elect one they must find each other.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: holdfast-controller}
  ports:
    - {name: api, port: 7101}
    - {name: peers, port: 7201}
---
# For clients: the controllers that are ready.
apiVersion: v1
kind: Service
metadata:
  name: holdfast
spec:
  selector: {app.kubernetes.io/name: holdfast-controller}
  ports:
    - {name: api, port: 7101}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: holdfast-controller}
---
# Only controllers have reason to reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: holdfast
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: holdfast-controller}
  ingress:
    - ports: [{port: 7101}]
    - ports: [{port: 7201}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: holdfast-controller}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast
spec:
  serviceName: holdfast-peers
  replicas: 3
  # One after the other, the first pod would wait forever for a majority.
  podManagementPolicy: Parallel
  # With Parallel, a rolling update deletes a pod even while another is down, and ignores the disruption budget. So a change of
  # the template replaces no pod by itself: run update.sh.
  updateStrategy:
    type: OnDelete
    # Lets `kubectl apply` switch an existing StatefulSet, in which Kubernetes has filled this in.
    rollingUpdate: null
  selector:
    matchLabels: {app.kubernetes.io/name: holdfast-controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: holdfast-controller}
    spec:
      automountServiceAccountToken: false
      # Kubernetes would set variables such as HOLDFAST_PORT, in the name space of our settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
      # The hand-over takes 2 s at most, requests in flight 10 s.
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: holdfast-controller}
      containers:
        - name: controller
          image: holdfast:dev
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - holdfast-controller
            # Not the volume's root, which may hold lost+found.
            - --data-dir=/var/lib/holdfast/controller
            - --listen=0.0.0.0:7101
            - --peer-listen=0.0.0.0:7201
            - --advertise-url=https://$(POD).holdfast-peers.$(NAMESPACE).svc:7101
            - --advertise-peer=$(POD).holdfast-peers.$(NAMESPACE).svc:7201
            # A cluster that runs without TLS turns it on in steps: see docs/operating/containers.md.
            - --tls-cert=/etc/holdfast/holdfast.pem
            - --tls-key=/etc/holdfast/holdfast-key.pem
            - --peer-tls-cert=/etc/holdfast/holdfast.pem
            - --peer-tls-key=/etc/holdfast/holdfast-key.pem
            - --peer-ca=/etc/holdfast/ca.pem
            - --bootstrap-token-file=/etc/holdfast/token
            # A pod with an empty volume asks to be added. A member ignores this.
            - --join=https://holdfast:7101
            # The console through `kubectl port-forward`.
            - --allowed-origin=https://localhost:7101
            - --election-timeout=500ms
            - --log-format=json
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: HOLDFAST_DEFAULT_CLUSTER
              valueFrom: {configMapKeyRef: {name: holdfast, key: cluster}}
            # For --join, and for the command line in `kubectl exec`.
            - {name: HOLDFAST_CONTROLLER, value: "https://127.0.0.1:7101"}
            - {name: HOLDFAST_CA, value: /etc/holdfast/ca.pem}
            - {name: HOLDFAST_TOKEN_FILE, value: /etc/holdfast/token}
          ports:
            - {name: api, containerPort: 7101}
            - {name: peers, containerPort: 7201}
          # After a crash a controller reads its log again before it listens.
          startupProbe:
            httpGet: {path: /pub/health, port: api, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 300
          # Not /ctrl/ready: restarts do not bring a majority back.
          livenessProbe:
            httpGet: {path: /pub/health, port: api, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ctrl/ready, port: api, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
          # No limit of CPU: a throttled leader looks dead.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 3Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            - {name: secrets, mountPath: /etc/holdfast, readOnly: true}
      volumes:
        - name: secrets
          secret: {secretName: holdfast-admin}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
