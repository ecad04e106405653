"""Deploy keys, and the deployments that they sign.

A deploy key is an Ed25519 key that the owner of one service has registered. Its holder signs a `Deployment`,
which names the service, the files, the whole specification and the version, so the nodes that pass it on need
not be trusted.

A bearer token would not do, because the gateway may belong to any member and could reuse it. A deployment
counts without a member's confirmation, because the owner's laptop is usually asleep when a CI job runs.

Invariants:
- A deployment changes only the files and `PROGRAM_FIELDS`, and of those only what no flag has set. Every
  other field of the specification is fixed, including any that a later version of colla adds.
- The holder learns the fixed settings from a gateway, and uses nothing else of what the gateway reports about
  the service's settings. The deployment repeats them, so a false report yields an invalid deployment.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from colla.model.errors import DECODE_ERRORS
from colla.model.ids import KEY, RANDOM_ID_BYTES, ServiceId
from colla.model.keys import SecretKey, verify
from colla.model.record import encode_body
from colla.model.service import SignedSpecification, Specification
from colla.model.service_settings import keep_settings, list_settings
from colla.model.service_variables import list_variables, parse_variable_path

PROGRAM_FIELDS: Final = (
    "command", "env", "containers", "healthcheck", "stop_grace_s", "request_timeout_s", "socket_activation",
    "platforms", "release_command", "release_timeout_s", "workers", "jobs", "image", "runtimes",
    "drain_timeout_s", "image_digests",
)  # fmt: skip
"""The fields of a specification that a deploy key may change. None of them grants access or resources."""
DEPLOYMENT_BYTES_MAX: Final = 46 * 1024
"""The largest signed deployment, which must fit in one record."""
OBJECT_BYTES_MAX: Final = 8 * 1024**3
"""The most bytes of files that a deploy key may deploy."""
_SIGNATURE_CONTEXT: Final = b"colla deployment 1\0"

ServiceIdField = Annotated[ServiceId, Meta(min_length=RANDOM_ID_BYTES, max_length=RANDOM_ID_BYTES)]
TimeMsField = Annotated[int, Meta(ge=0, le=2**48)]


class Deployment(msgspec.Struct, frozen=True, array_like=True):
    """A new version of a service, as the holder of a deploy key signs it.

    Attributes:
        key: The public half of the deploy key.
        base: Identifies the latest specification that a member wrote. A later one voids the deployment.
        signed_ms: The signer's clock, as Unix time in milliseconds. Of two deployments, the later one wins.
            The version cannot decide that, because the signer learns it from a gateway.
        flags: The service's flags, as the signer learned them.
        specification: The new specification, with the hash of its files. Nodes raise its version if it does
            not exceed those before it.
    """

    service: ServiceIdField
    key: Annotated[bytes, KEY]
    base: Annotated[bytes, KEY]
    signed_ms: TimeMsField
    flags: tuple[str, ...]
    specification: SignedSpecification


class SignedDeployment(msgspec.Struct, frozen=True, array_like=True):
    """A `Deployment` exactly as its signer encoded it, with the signature of the key that it names."""

    payload: bytes
    signature: bytes


class DeploymentMark(msgspec.Struct, frozen=True, array_like=True):
    """The `base`, `signed_ms` and `key` of the deployment from which a specification came.

    For a specification that a member wrote, only `base` is set.
    """

    base: bytes
    signed_ms: int = 0
    key: bytes = b""


_decode_signed = msgspec.msgpack.Decoder(SignedDeployment).decode
_decode_deployment = msgspec.msgpack.Decoder(Deployment).decode


def sign_deployment(secret: SecretKey, deployment: Deployment) -> bytes:
    """Return the encoded `SignedDeployment`, which is sent to a gateway and stored as a record's body."""
    payload = encode_body(deployment)
    return encode_body(SignedDeployment(payload, secret.sign(_SIGNATURE_CONTEXT + payload)))


def parse_deployment(data: bytes) -> Deployment | None:
    """Decode the result of `sign_deployment` without verifying it. Return None if it is malformed.

    Only the signer's own encoding is accepted. The signature does not cover the outer array, so anyone could
    otherwise derive further valid deployments from one, each with its own hash and release phase.
    """
    try:
        signed = _decode_signed(data) if len(data) <= DEPLOYMENT_BYTES_MAX else None
        return _decode_deployment(signed.payload) if signed and encode_body(signed) == data else None
    except DECODE_ERRORS:
        return None


def is_signed_by(data: bytes, key: bytes) -> bool:
    """Return whether `key` signed the deployment `data`, which `parse_deployment` has accepted."""
    signed = _decode_signed(data)
    return verify(key, _SIGNATURE_CONTEXT + signed.payload, signed.signature)


def list_fixed_settings(specification: Specification, flags: Collection[str]) -> dict[str, Any]:
    """Return the settings that a deploy key cannot change, as path -> value. An absent variable is None."""
    found = {
        path: value
        for path, value in list_settings(specification).items()
        if path.partition(".")[0] not in PROGRAM_FIELDS or path in flags
    }
    variables = list_variables(specification)
    for path in flags:
        if (key := parse_variable_path(specification, path)) is not None:
            found[path] = variables.get(key)
    found["volume.imports"] = specification.volume.imports if specification.volume else {}
    is_pod = bool(specification.containers)
    return found | {"name": specification.name, "runs_on": specification.runs_on, "pod": is_pod}


def list_fixed_differences(
    specification: Specification, other: Specification, flags: Collection[str]
) -> list[str]:
    """Return the paths of the fixed settings in which two specifications differ."""
    first = list_fixed_settings(specification, flags)
    second = list_fixed_settings(other, flags)
    return [path for path in first | second if first.get(path) != second.get(path)]


def with_program_of(
    current: SignedSpecification, flags: Collection[str], program: Specification
) -> SignedSpecification:
    """Return `current` with those settings of `program` that a deploy key may change."""
    changed = replace(current, **{name: getattr(program, name) for name in PROGRAM_FIELDS})
    return keep_settings(current, changed, flags)
