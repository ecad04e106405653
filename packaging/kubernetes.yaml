# Contributes one namespace of a Kubernetes cluster to a colla group.
# See docs/how-to/use-other-platforms.md#kubernetes.
apiVersion: v1
kind: Namespace
metadata:
  name: colla
  labels:
    # No pod runs as root. An image that expects root runs as the user 65534.
    pod-security.kubernetes.io/enforce: restricted
---
# The node contributes this quota, less what its own pod uses.
apiVersion: v1
kind: ResourceQuota
metadata: {name: colla, namespace: colla}
spec:
  hard: {requests.cpu: "2", requests.memory: 4Gi, pods: "17"}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: colla, namespace: colla}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: colla, namespace: colla}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [create, list, watch, delete]}
  - {apiGroups: [""], resources: [pods/log], verbs: [get]}
  - {apiGroups: [""], resources: [pods/exec], verbs: [create, get]}
  - {apiGroups: [""], resources: [secrets], verbs: [create, delete]}
  - {apiGroups: [""], resources: [resourcequotas], verbs: [list]}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [create, list, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: colla, namespace: colla}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: colla}
subjects:
  - {kind: ServiceAccount, name: colla, namespace: colla}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: colla, namespace: colla}
spec:
  serviceName: colla
  selector:
    matchLabels: {app.kubernetes.io/name: colla-node}
  template:
    metadata:
      # The NetworkPolicy of each replica admits only pods with this label.
      labels: {app.kubernetes.io/name: colla-node}
    spec:
      serviceAccountName: colla
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        fsGroup: 60842
        # Otherwise each start would make the node's private keys accessible to the group ID.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: localhost/colla:latest
          # These are the options of `colla join`.
          args:
            - --member=cluster
            - --node-name=cluster
            # This also turns the default public relays off. Remove it if the group has no reachable node.
            - --no-lan
          env:
            # The first start passes these options to `colla node contribute`, with which you can change them.
            # A namespace cannot limit the processes of a pod; the kubelet's podPidsLimit does. Without
            # --unsandboxed, the node therefore runs only the services of its own member.
            - name: COLLA_CONTRIBUTE
              value: --contribute=all --environments=static,kubernetes --disk=8GB --unsandboxed
            - name: COLLA_INVITE
              valueFrom:
                secretKeyRef: {name: colla-invite, key: invite}
          resources:
            requests: {cpu: 100m, memory: 512Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
