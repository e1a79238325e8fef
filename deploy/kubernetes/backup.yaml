# Backs up every hour: the controllers' state to a volume, and the keys' files with the state to the bucket that the Secret
# holdfast-backup names. Both keep seven days. See docs/operating/containers.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # It lacks the controllers' label, so that a restore does not delete it with their volumes.
  name: holdfast-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: holdfast-backup
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A run that hangs must not block the next one, which continues its work.
      activeDeadlineSeconds: 3300
      backoffLimit: 2
      template:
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
          containers:
            - name: backup
              image: holdfast:dev
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              command:
                - sh
                - -ec
                - |
                  holdfast snapshot save /backups
                  [ -z "$FILES_BACKUP" ] || exec holdfast files backup "$FILES_BACKUP" --with-controllers
                  keys=$(holdfast files list --limit 1 --json)
                  [ "$keys" != "[]" ] || exit 0
                  echo "the keys' files have no backup: set FILES_BACKUP in the Secret holdfast-backup" >&2
                  exit 1
              env:
                - {name: HOLDFAST_CONTROLLER, value: "https://holdfast:7101"}
                - {name: HOLDFAST_CA, value: /etc/holdfast/ca.pem}
                - name: HOLDFAST_TOKEN
                  valueFrom: {secretKeyRef: {name: holdfast-admin, key: token}}
              # FILES_BACKUP and the AWS_* variables.
              envFrom:
                - secretRef: {name: holdfast-backup, optional: true}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: tmp, mountPath: /tmp}
                - {name: controllers-ca, mountPath: /etc/holdfast, readOnly: true}
                # The image has no CA certificates.
                - {name: ca, mountPath: /etc/ssl/certs, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: holdfast-backups}
            - name: tmp
              emptyDir: {}
            - name: controllers-ca
              secret: {secretName: holdfast-admin, items: [{key: ca.pem, path: ca.pem}]}
            - name: ca
              configMap: {name: holdfast-backup-ca, optional: true}
