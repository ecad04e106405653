"""The container environment. Each replica is a pod of containers; a single image is a pod of one.

Unlike in a Kubernetes pod, each container has its own network address.

- `driver`: the environment driver.
- `engine`: the client for Podman and Docker.
- `docker`: creating a pod's containers on Docker.
- `runner_container`: running the pod runner in a container, for a Docker daemon that runs as root.
- `docker_files`: deleting, measuring and taking over the files of such a daemon's containers.
- `tools_image`: the helper image of the probe container, and of colla's own containers on Docker.
- `image`: reading and validating images.
- `image_check`: finding damage in the files that an engine has unpacked.
- `plan`: validating a pod's specification and building the engine's requests.
- `pod`: the runner process, which handles start order, health, restarts and shutdown.
- `pod_policy`: when a container restarts, and when its trouble is a warning or fails the replica.
- `network`: addresses, DNS, and inbound and outbound connections.
- `mounts`: volumes, file mounts and disk limits.
- `processes`: entering namespaces, and measuring and freezing cgroups.
"""
