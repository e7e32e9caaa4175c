# Three nodes of kinfold, closed to whoever has no key. docs/kubernetes.md says how to start, upgrade
# and grow them.
#
#   kinfold access init kinfold.secret
#   kubectl create secret generic kinfold --from-file=kinfold.secret
#   kubectl apply --filename kinfold.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: kinfold
  labels: {app.kubernetes.io/name: kinfold}
data:
  # Every key is in docs/config.md. What a node is called and where it is comes from its pod, below.
  kinfold.toml: |
    [serving]
    # While a pod ends, services still send it requests for some seconds.
    stop_delay = "10s"

    [access]
    secret_file = "/run/kinfold/kinfold.secret"
    mode = "enforce"
---
# For the nodes themselves, which have to find each other before any of them is ready.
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
    - {name: http, port: 8101, targetPort: http}
---
# For clients: http://kinfold:8101 is a node that serves.
apiVersion: v1
kind: Service
metadata:
  name: kinfold
  labels: {app.kubernetes.io/name: kinfold}
spec:
  selector: {app.kubernetes.io/name: kinfold}
  ports:
    - {name: http, port: 8101, targetPort: http}
---
# Whoever empties machines takes one node at a time, and waits until it is back.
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
  # All start at once, since the first one is ready only when it has heard the others. Upgrades go node
  # by node all the same.
  podManagementPolicy: Parallel
  # Long enough for a node that came back to get the writes that it missed.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: kinfold}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kinfold}
    spec:
      # Of the three copies of an item, no machine has two.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: kinfold}
      automountServiceAccountToken: false
      # The variables that Kubernetes makes for a service `kinfold` begin like those of the program.
      enableServiceLinks: false
      # Longer than `stop_delay`, and 10 s for requests in progress, and closing the files.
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
          # Where you have pushed the image, or load it into each machine.
          image: kinfold:0.4.0
          env:
            - name: KINFOLD_CONFIG
              value: /etc/kinfold/kinfold.toml
            - name: KINFOLD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: KINFOLD_ADVERTISE
              value: $(KINFOLD_NAME).kinfold-peers:8101
            # The first three, however many there are: they tell a new one of the others.
            - name: KINFOLD_SEEDS
              value: kinfold-0.kinfold-peers:8101,kinfold-1.kinfold-peers:8101,kinfold-2.kinfold-peers:8101
            # With machines in several zones, from Kubernetes 1.35 on: copies go to different ones.
            # - name: KINFOLD_ZONE
            #   valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: http, containerPort: 8101}
          # A start after an upgrade may convert files, which takes some seconds for each million items.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            failureThreshold: 720
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 2
          # Patient: a node that is only slow would be slower after a restart.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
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
        # Nobody but the node may read it, or the node refuses it.
        - name: secret
          secret: {secretName: kinfold, defaultMode: 0440}
        - name: temporary
          emptyDir: {}
  # They stay when the nodes go.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
