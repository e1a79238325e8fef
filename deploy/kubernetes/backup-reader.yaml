# A pod through which backups are copied from the volume of backup.yaml. Apply it only for that, as docs/operating/containers.md says.
apiVersion: v1
kind: Pod
metadata:
  name: holdfast-backup-reader
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  # Kubernetes would set variables such as HOLDFAST_PORT, in the name space of our settings.
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    seccompProfile: {type: RuntimeDefault}
  # As the first process of a container, sleep ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  containers:
    - name: reader
      image: holdfast:dev
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      command: [sleep, inf]
      resources:
        requests: {cpu: 10m, memory: 32Mi}
      volumeMounts:
        - {name: backups, mountPath: /backups, readOnly: true}
  volumes:
    - name: backups
      persistentVolumeClaim: {claimName: holdfast-backups}
