# Three nodes. README.md has the commands for the secret and the bootstrap.
apiVersion: v1
kind: ConfigMap
metadata:
  name: multibeam
data:
  multibeam.toml: |
    listen = "0.0.0.0:7400"
    admin = "0.0.0.0:7480"
    api = "0.0.0.0:7481"
    # With ingress.yaml: the addresses of the ingress controller, and of no other pods. README.md explains them.
    # trusted_proxies = ["10.0.8.0/24"]
    # admin_proxies = ["10.0.8.0/24"]

    [websocket]
    origins = ["https://app.example.org"]

    [auth]
    keys = ["/etc/multibeam/secrets/token.key"]

    [cluster]
    cluster_name = "multibeam"
    # A drained pod that exits would be restarted, and join again.
    exit_when_drained = false
    listen = "0.0.0.0:7401"
    initial_voters = ["multibeam-0.multibeam-nodes:7401", "multibeam-1.multibeam-nodes:7401", "multibeam-2.multibeam-nodes:7401"]

    [cluster.tls]
    ca = "/etc/multibeam/secrets/ca.pem"
    certificate = "/etc/multibeam/secrets/links.pem"
    key = "/etc/multibeam/secrets/links.key"

    # Other topics share one order, and so one core. The key {room} spreads these topics over all cores and nodes.
    [[class]]
    pattern = "chat.{room}.>"
---
apiVersion: v1
kind: Service
metadata:
  name: multibeam-nodes
spec:
  clusterIP: None
  # Nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: multibeam}
  ports:
    - {name: links, port: 7401}
    - {name: admin, port: 7480}
---
# For clients and back ends. It has no admin port, so it can be exposed as a whole.
apiVersion: v1
kind: Service
metadata:
  name: multibeam
spec:
  selector: {app.kubernetes.io/name: multibeam}
  ports:
    - {name: clients, port: 7400}
    - {name: api, port: 7481}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: multibeam
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: multibeam}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: multibeam
spec:
  replicas: 3
  serviceName: multibeam-nodes
  # No node is ready without a majority, so the first one can't be awaited. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # Time for clients to return to a node, and for its old address to leave the caches of DNS.
  minReadySeconds: 30
  selector:
    matchLabels: {app.kubernetes.io/name: multibeam}
  template:
    metadata:
      labels: {app.kubernetes.io/name: multibeam}
    spec:
      # Longer than drain_ms and stop_deadline_ms together.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      # Variables such as MULTIBEAM_PORT would look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: multibeam}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          # So that a cluster without zones, or with a zone that is down, still gets all pods.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: multibeam}
      containers:
        - name: multibeam
          image: localhost/multibeam:latest
          imagePullPolicy: IfNotPresent
          args: [serve, --config, /etc/multibeam/config/multibeam.toml, --log-format, json]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MULTIBEAM_CLUSTER_ADVERTISE
              value: $(POD).multibeam-nodes:7401
            # Kubernetes 1.35 and later copy this label from the machine to the pod. Without it, the node has no zone.
            - name: MULTIBEAM_CLUSTER_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            # The default would be one for each core of the machine.
            - name: MULTIBEAM_SHARDS
              value: "2"
          ports:
            - {name: clients, containerPort: 7400}
            - {name: links, containerPort: 7401}
            - {name: admin, containerPort: 7480}
            - {name: api, containerPort: 7481}
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
          # A CPU limit would pause the heartbeats too.
          resources:
            requests: {cpu: "2", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/multibeam/config, readOnly: true}
            - {name: secrets, mountPath: /etc/multibeam/secrets, readOnly: true}
            - {name: data, mountPath: /var/lib/multibeam}
      volumes:
        - name: config
          configMap: {name: multibeam}
        - name: secrets
          secret: {secretName: multibeam, defaultMode: 288}  # 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
# Only the ports for clients and for the HTTP API are open to all pods. The kubelet's probes and `kubectl port-forward`
# are not affected.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: multibeam
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: multibeam}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: clients}, {port: api}]
    - ports: [{port: links}, {port: admin}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: multibeam}
    # Name the namespace of your Prometheus here.
    - ports: [{port: admin}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
