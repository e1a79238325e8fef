# Forms the cluster. Apply it once, and keep it out of what is applied automatically: after the loss of all volumes it would form
# a new cluster whose fencing tokens begin again, where a backup should be restored.
apiVersion: batch/v1
kind: Job
metadata:
  name: holdfast-init
spec:
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      # Kubernetes would set variables such as HOLDFAST_PORT, in the name space of our settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init
          image: holdfast:dev
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - holdfast-init-once
            - --members=holdfast-0.holdfast-peers.$(NAMESPACE).svc:7201,holdfast-1.holdfast-peers.$(NAMESPACE).svc:7201,holdfast-2.holdfast-peers.$(NAMESPACE).svc:7201
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: HOLDFAST_CONTROLLER
              value: https://holdfast-0.holdfast-peers.$(NAMESPACE).svc:7101,https://holdfast-1.holdfast-peers.$(NAMESPACE).svc:7101,https://holdfast-2.holdfast-peers.$(NAMESPACE).svc:7101
            - {name: HOLDFAST_CA, value: /etc/holdfast/ca.pem}
            # The first three pods may be empty while later ones are members.
            - name: HEADLESS_SERVICE
              value: holdfast-peers.$(NAMESPACE).svc:7101
            - name: HOLDFAST_TOKEN
              valueFrom: {secretKeyRef: {name: holdfast-admin, key: token}}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: controllers-ca, mountPath: /etc/holdfast, readOnly: true}
      volumes:
        - name: controllers-ca
          secret: {secretName: holdfast-admin, items: [{key: ca.pem, path: ca.pem}]}
