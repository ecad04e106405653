"""Users see the new field names, while stored and transmitted bytes keep the old ones."""

from __future__ import annotations

import json
import re
from typing import Any

import msgspec
import pytest
from golden_values import SampleBuilder

from colla.api import types
from colla.model.contribution import Contribution
from colla.model.public_json import decode_public, encode_public, from_public, public_schemas
from colla.model.service import ContainerPort, ContainerSpec, HealthCheck, Specification, VolumeSpec

SPECIFICATION = Specification(
    "wiki",
    "container",
    env={"keeps": "a variable, not a field"},
    volume=VolumeSpec(replicas=5),
    containers=(ContainerSpec("web", healthcheck=HealthCheck(retries=7)),),
    ports=(ContainerPort("web", 80),),
)
MINIMAL = {"name": "wiki", "environment": "process"}


def test_nested_structs_use_public_names_and_survive_a_round_trip() -> None:
    request = types.DeployRequest(SPECIFICATION, "00", 1)
    raw = encode_public([request])
    shown = json.loads(raw)[0]["specification"]
    assert shown["volume"]["replicas"] == 5 and "keeps" not in shown
    assert shown["containers"][0]["healthcheck"]["retries"] == 7
    assert shown["ports"] == [{"container": "web", "number": 80}]
    assert shown["env"] == SPECIFICATION.env
    assert decode_public(raw, tuple[types.DeployRequest, ...]) == (request,)


def test_a_lan_gateway_is_shown_with_its_public_prefix() -> None:
    stored = Contribution(gateway="home:8642")
    assert json.loads(encode_public(stored))["gateway"] == "lan:8642"
    assert from_public({"gateway": "lan:8642"}, Contribution) == stored
    assert from_public({"gateway": "0.0.0.0:80"}, Contribution).gateway == "0.0.0.0:80"


def test_stored_bytes_keep_the_old_names() -> None:
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode(SPECIFICATION))
    assert stored["keeps"]["seats"] == 5 and "volume" not in stored  # pinned
    assert stored["programs"][0]["health"]["failures_max"] == 7


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"keeps": {}}, "`keeps` was renamed to `volume`"),
        ({"volume": {"seats": 2}}, "`seats` was renamed to `replicas`"),  # pinned
        ({"volume": {"replicas": 0}}, "at `$.volume.replicas`"),
        ({"volume": [1]}, "at `$.volume`"),
        ({"ports": [{}]}, "missing required field `container`"),
    ],
)
def test_errors_use_public_names(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=re.escape(message)):
        from_public(MINIMAL | fields, Specification)


def test_the_schema_describes_the_public_json() -> None:
    _, schemas = public_schemas([types.DeployRequest, types.ContributeRequest], "{name}")
    # A field that is unset is left out of the JSON, so the sample must set them all.
    for value in (SPECIFICATION, VolumeSpec(), SampleBuilder().build_samples(Contribution)[0]):
        assert list(schemas[type(value).__name__]["properties"]) == list(json.loads(encode_public(value)))
    assert schemas[ContainerPort.__name__]["required"] == ["container"]
    assert "retries" in schemas[Specification.__name__]["properties"]["healthcheck"]["default"]
