# A three-node kinfold cluster that requires access keys and TLS. See docs/install.md for deployment,
# upgrades and scaling. The certificate names the pods up to kinfold-19.
#
#   kinfold access init kinfold.secret
#   kinfold access certificates kinfold,localhost$(printf ',kinfold-%s.kinfold-peers' $(seq 0 19))
#   kubectl create secret generic kinfold --from-file=kinfold.secret --from-file=certificates/kinfold.pem \
#     --from-file=certificates/kinfold.key --from-file=certificates/authority.pem
#   kubectl apply --filename kinfold.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: kinfold
  labels: {app.kubernetes.io/name: kinfold}
data:
  # See docs/config.md for all settings. The pod's environment sets the node name and address.
  kinfold.toml: |
    [serving]
    # Services keep routing requests to a terminating pod for a few seconds.
    stop_delay = "10s"

    [access]
    secret_file = "/run/kinfold/kinfold.secret"
    mode = "enforce"

    [tls]
    certificate = "/run/kinfold/kinfold.pem"
    key = "/run/kinfold/kinfold.key"
    authorities = "/run/kinfold/authority.pem"
    required = true
---
# Headless service for peer discovery, which must work before any node is ready.
apiVersion: v1
kind: Service
metadata:
  name: kinfold-peers
  labels: {app.kubernetes.io/name: kinfold}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: kinfold}
  ports:
    - {name: https, port: 8101, targetPort: https}
---
# Client service: https://kinfold:8101 routes to a ready node.
apiVersion: v1
kind: Service
metadata:
  name: kinfold
  labels: {app.kubernetes.io/name: kinfold}
spec:
  selector: {app.kubernetes.io/name: kinfold}
  ports:
    - {name: https, port: 8101, targetPort: https}
---
# Limits voluntary evictions, such as `kubectl drain`, to one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kinfold
  labels: {app.kubernetes.io/name: kinfold}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kinfold}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kinfold
  labels: {app.kubernetes.io/name: kinfold}
spec:
  serviceName: kinfold-peers
  replicas: 3
  # Pods start in parallel because the first is not ready until it has contacted the others. Rolling
  # updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # Gives a restarted node time to catch up on missed writes.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: kinfold}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kinfold}
    spec:
      # Keeps the replicas of an item on different hosts.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: kinfold}
      automountServiceAccountToken: false
      # Service links would inject KINFOLD_* variables, which clash with kinfold's own.
      enableServiceLinks: false
      # Must cover `stop_delay`, 10 s to drain requests, and the time to close the database.
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kinfold
          # Point this at your registry, or preload the image on every host.
          image: kinfold:0.9.0
          env:
            - name: KINFOLD_CONFIG
              value: /etc/kinfold/kinfold.toml
            - name: KINFOLD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: KINFOLD_ADVERTISE
              value: $(KINFOLD_NAME).kinfold-peers:8101
            # Three seeds are enough for any cluster size: new nodes discover the rest through them.
            - name: KINFOLD_SEEDS
              value: kinfold-0.kinfold-peers:8101,kinfold-1.kinfold-peers:8101,kinfold-2.kinfold-peers:8101
            # For commands that `kubectl exec` runs.
            - name: KINFOLD_ENDPOINT
              value: https://localhost:8101
            - name: KINFOLD_CA
              value: /run/kinfold/authority.pem
            # To spread replicas across zones (Kubernetes 1.35 or later), uncomment:
            # - name: KINFOLD_ZONE
            #   valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: https, containerPort: 8101}
          startupProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 5
            failureThreshold: 720
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 2
          # Deliberately lenient, because restarting a slow node only makes it slower.
          livenessProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kinfold}
            - {name: config, mountPath: /etc/kinfold}
            - {name: secret, mountPath: /run/kinfold, readOnly: true}
            - {name: temporary, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: kinfold}
        # The node rejects a secret file that other users can read.
        - name: secret
          secret: {secretName: kinfold, defaultMode: 0440}
        - name: temporary
          emptyDir: {}
  # These volumes are retained when the pods are deleted.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
