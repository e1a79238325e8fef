# A pod in which a backup is restored into the volume of holdfast-0. Apply it only for that, as docs/operating/containers.md says.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # The StatefulSet uses the claim of this name. Keep it like the volumeClaimTemplate in controllers.yaml.
  name: data-holdfast-0
  labels: {app.kubernetes.io/name: holdfast-controller}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: holdfast-restore
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  # Kubernetes would set variables such as HOLDFAST_PORT, in the name space of our settings.
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    seccompProfile: {type: RuntimeDefault}
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
  # As the first process of a container, sleep ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  containers:
    - name: restore
      image: holdfast:dev
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      command: [sleep, inf]
      env:
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
      # Those of a controller, which must fit on the volume's node afterwards.
      resources:
        requests: {cpu: 500m, memory: 1Gi}
        limits: {memory: 3Gi}
      volumeMounts:
        - {name: data, mountPath: /var/lib/holdfast}
        - {name: token, mountPath: /etc/holdfast, readOnly: true}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-holdfast-0}
    - name: token
      secret: {secretName: holdfast-admin}
