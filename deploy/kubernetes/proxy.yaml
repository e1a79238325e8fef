# Two proxies. Put an Ingress or a load balancer in front of the service. The pods must reach the drones' addresses.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-proxy
spec:
  selector: {app.kubernetes.io/name: holdfast-proxy}
  ports:
    - {name: http, port: 8080}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-proxy
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: holdfast-proxy}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-proxy
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: holdfast-proxy}
  template:
    metadata:
      labels: {app.kubernetes.io/name: holdfast-proxy}
    spec:
      automountServiceAccountToken: false
      # Kubernetes would set variables such as HOLDFAST_PORT, in the name space of our settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      # The preStop hook takes 5 s, open connections get 10 s, and responses that wait for a save another 30 s.
      terminationGracePeriodSeconds: 55
      containers:
        - name: proxy
          image: holdfast:dev
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - holdfast-proxy
            - --controller=https://holdfast:7101
            - --ca=/etc/holdfast/ca.pem
            - --metrics-listen=0.0.0.0:7190
            - --log-format=json
          env:
            - name: HOLDFAST_CLUSTER
              valueFrom: {configMapKeyRef: {name: holdfast, key: cluster}}
            - name: HOLDFAST_TOKEN
              valueFrom: {secretKeyRef: {name: holdfast-proxy, key: token}}
            # The addresses of your Ingress, whose X-Forwarded-For and X-Forwarded-Proto then reach the backends. Any pod at a
            # listed address can forge them. Leave it empty if your load balancer forwards plain TCP.
            - {name: HOLDFAST_TRUSTED_PROXIES, value: ""}
          ports:
            - {name: http, containerPort: 8080}
            - {name: metrics, containerPort: 7190}
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            timeoutSeconds: 5
          # Not a readiness probe: without a leader that would remove all proxies, which still serve the tokens that they know.
          startupProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 2
            failureThreshold: 150
          # New connections arrive until all nodes know that this pod ends.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            - {name: controllers-ca, mountPath: /etc/holdfast, readOnly: true}
      volumes:
        - name: controllers-ca
          secret: {secretName: holdfast-proxy, items: [{key: ca.pem, path: ca.pem}]}
