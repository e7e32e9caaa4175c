# Backs up the cluster of kinfold.yaml every night, and uploads the backup with restic. See
# docs/backups.md for offsite.env. Here it also needs KINFOLD_KEY, an access key with the permissions
# read,observe:*.
#
#   kubectl create secret generic kinfold-offsite --from-env-file=offsite.env
#   kubectl apply --filename offsite.yaml
#
# The volume keeps backups and uploads incremental. Allow three times the size of the backup file.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: kinfold-offsite
  labels: {app.kubernetes.io/name: kinfold-offsite}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 60Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  # deploy/prometheus/kinfold-offsite.rules.yml selects this name.
  name: kinfold-offsite
  labels: {app.kubernetes.io/name: kinfold-offsite}
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A failed backup keeps its progress, so the retry resumes it.
      backoffLimit: 6
      template:
        metadata:
          # Differs from the nodes' label, which the Services and the disruption budget select.
          labels: {app.kubernetes.io/name: kinfold-offsite}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          # Service links would inject KINFOLD_* variables, which clash with kinfold's own.
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          initContainers:
            - name: backup
              # Use the same image as the nodes.
              image: kinfold:0.9.0
              args: [backup, all.backup, --keep, 30d]
              workingDir: /backup
              env:
                - name: KINFOLD_ENDPOINT
                  value: https://kinfold-0.kinfold-peers:8101,https://kinfold-1.kinfold-peers:8101,https://kinfold-2.kinfold-peers:8101
                - name: KINFOLD_CA
                  value: /run/kinfold/authority.pem
                - name: KINFOLD_KEY
                  valueFrom: {secretKeyRef: {name: kinfold-offsite, key: KINFOLD_KEY}}
              securityContext: &restricted
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts: &mounts
                - {name: backup, mountPath: /backup}
                - {name: authority, mountPath: /run/kinfold, readOnly: true}
                - {name: temporary, mountPath: /tmp}
            - name: verify
              image: kinfold:0.9.0
              args: [backup, verify, all.backup]
              workingDir: /backup
              securityContext: *restricted
              volumeMounts: *mounts
          containers:
            - name: upload
              # Build it from deploy/offsite/Containerfile, and point this at your registry.
              image: kinfold-offsite:0.9.0
              args: [upload, all.backup]
              workingDir: /backup
              env:
                - {name: RESTIC_CACHE_DIR, value: /backup/cache}
              envFrom:
                - secretRef: {name: kinfold-offsite}
              securityContext: *restricted
              volumeMounts: *mounts
          volumes:
            - name: backup
              persistentVolumeClaim: {claimName: kinfold-offsite}
            # Only the CA certificate, and not the cluster secret.
            - name: authority
              secret:
                secretName: kinfold
                items: [{key: authority.pem, path: authority.pem}]
            - name: temporary
              emptyDir: {}
