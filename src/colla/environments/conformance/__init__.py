"""The conformance suite for execution environments, which authors can run against their own server.

    python -m colla.environments.conformance PROGRAM [ARGUMENT ...]
    colla node environment add --check PROGRAM [ARGUMENT ...]

The suite starts the program as a node would, uses only the environment protocol, and kills and restarts the
program. Each check states the rule that it verifies. Checks for capabilities that the environment does not
declare are skipped.
"""

from colla.environments.conformance.checks import (
    CHECKS,
    CheckOutcome,
    CheckSkippedError,
    ConformanceCheck,
    run_check,
    run_checks,
)
from colla.environments.conformance.subject import EnvironmentUnderTest, SampleService

__all__ = [
    "CHECKS",
    "CheckOutcome",
    "CheckSkippedError",
    "ConformanceCheck",
    "EnvironmentUnderTest",
    "SampleService",
    "run_check",
    "run_checks",
]
