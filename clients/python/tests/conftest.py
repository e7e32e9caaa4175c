from __future__ import annotations

from collections.abc import Iterator

import pytest
from cases import SUITE
from cluster import Cluster
from hypothesis import HealthCheck, settings

# Make property tests deterministic and independent of machine speed.
settings.register_profile(
    "always", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("always")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with the conformance suite's tables, shared within a test module."""
    with Cluster(tmp_path_factory.mktemp("nodes"), SUITE["tables"]) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clears environment variables that could point to the developer's own cluster."""
    for name in ("KINFOLD_ENDPOINT", "KINFOLD_KEY", "KINFOLD_CA"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def cluster(nodes: Cluster) -> Cluster:
    """The shared cluster, after restarting any node that an earlier test killed."""
    nodes.start()
    return nodes
