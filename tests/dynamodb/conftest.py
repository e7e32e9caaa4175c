import os

import pytest
from cluster import Cluster

from authenticated_node import AuthenticatedNode
from helpers import client


@pytest.fixture(scope="session", autouse=True)
def _environment():
    """Isolates the tests from the user's AWS and kinfold settings, and disables credential
    lookup."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "KINFOLD_"))]:
        del os.environ[name]
    os.environ.update(
        AWS_ACCESS_KEY_ID="any",
        AWS_SECRET_ACCESS_KEY="any",
        AWS_REGION="us-east-1",
        AWS_DEFAULT_REGION="us-east-1",
        AWS_EC2_METADATA_DISABLED="true",
        AWS_CONFIG_FILE=os.devnull,
        AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    )


@pytest.fixture(scope="session")
def nodes(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("nodes"), {}) as cluster:
        yield cluster


@pytest.fixture
def cluster(nodes):
    """The shared cluster, after restarting any node that an earlier test killed."""
    nodes.start()
    return nodes


@pytest.fixture
def clients(cluster):
    return [client(endpoint) for endpoint in cluster.endpoints]


@pytest.fixture
def db(clients):
    return clients[0]


@pytest.fixture(scope="session")
def server(tmp_path_factory):
    with AuthenticatedNode(tmp_path_factory.mktemp("closed")) as server:
        yield server


@pytest.fixture(scope="session")
def credentials(server):
    """AWS credentials for all tables of `server`."""
    return server.key("application", "read,write,define,observe:*")[1]
