"""Runs the proxy configurations in `deploy/proxies/`, and sends requests through them.

Only the addresses and paths are replaced. Each launcher adds the process settings that a distribution's main
configuration would have. `KINFOLD_PROXIES` is a directory with the unpacked Debian packages (see
`.ci/run`); by default, the installed proxies are used.
"""

import gzip
import json
import os
import re
import shutil
import subprocess
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest
from cluster import free_ports
from websockets.sync.client import connect

from authenticated_node import signed_request
from helpers import WAIT_TIMEOUT, client, create_table, expect_error, http, item, wait_until

RECIPES = Path(__file__).parents[2] / "deploy/proxies"
USR = Path(os.environ.get("KINFOLD_PROXIES", "/")) / "usr"


def nginx(recipe, port):
    modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{module}_temp_path {module};" for module in modules)
    recipe = recipe.replace("listen 443", f"listen 127.0.0.1:{port}")
    main = "daemon off; master_process off; pid pid; events {}"
    config = f"{main} http {{ access_log off; {paths} {recipe} }}"
    return config, "sbin/nginx -e stderr -p . -c config"


def haproxy(recipe, port):
    return recipe.replace("bind :443", f"bind 127.0.0.1:{port}"), "sbin/haproxy -n 100 -f config"


def apache(recipe, port):
    modules = ("mpm_event", "authz_core", "proxy", "proxy_http")
    lines = [
        f'LoadModule {name}_module "{USR}/lib/apache2/modules/mod_{name}.so"' for name in modules
    ]
    lines += [f"Listen 127.0.0.1:{port}", "ServerName localhost", "User www-data", "Group www-data"]
    lines += ["PidFile pid", "DefaultRuntimeDir .", "ErrorLog errors", "StartServers 1"]
    config = "\n".join([*lines, recipe.replace("*:80", f"*:{port}")])
    return config, "sbin/apache2 -D FOREGROUND -d . -f config"


def caddy(recipe, port):
    config = "{\nadmin off\nauto_https off\n}\n"
    config += recipe.replace(":443 {", f":{port} {{\nbind 127.0.0.1")
    return config, "bin/caddy run --adapter caddyfile --config config"


def varnish(recipe, port):
    paths = "-n {directory}/state -f {directory}/config"
    return recipe, f"sbin/varnishd -F -j none -T none -l 1m -a 127.0.0.1:{port} {paths}"


# Each launcher returns a configuration file and a command. The key is the recipe's file name.
LAUNCHERS = {
    "nginx.conf": nginx,
    "haproxy.cfg": haproxy,
    "apache.conf": apache,
    "Caddyfile": caddy,
    "varnish.vcl": varnish,
}


@pytest.fixture(params=LAUNCHERS)
def proxy(request, server, tmp_path, monkeypatch):
    """The endpoint of a running proxy in front of `server`."""
    recipe = (RECIPES / request.param).read_text()
    recipe = re.sub(r"10\.0\.0\.\d:8101", server.endpoint.removeprefix("http://"), recipe)
    scheme = "https" if "proxy.pem" in recipe else "http"
    recipe = re.sub(r"/etc/\w+/kinfold/", f"{tmp_path}/", recipe)
    certificate, key = server.certificate.read_text(), server.private_key.read_text()
    (tmp_path / "proxy.pem").write_text(certificate + key)
    (tmp_path / "proxy.key").write_text(key)
    shutil.copy(server.ca, tmp_path)
    for variable in ("SSL_CERT_FILE", "AWS_CA_BUNDLE"):
        monkeypatch.setenv(variable, str(server.ca))
    # The default opener has cached the system's CAs.
    monkeypatch.setattr(urllib.request, "_opener", None)
    [port] = free_ports(1)
    config, command = LAUNCHERS[request.param](recipe, port)
    assert not re.search(r"10\.0\.|[ :](80|443)\b", config), "an example address was not replaced"
    program, *arguments = (word.format(directory=tmp_path) for word in command.split())
    if not (USR / program).exists():
        pytest.skip(f"{USR / program} is not installed")
    (tmp_path / "config").write_text(config)
    libraries = ":".join(map(str, USR.glob("lib/*-linux-gnu")))
    environment = {"PATH": os.environ["PATH"], "HOME": tmp_path, "LD_LIBRARY_PATH": libraries}
    endpoint = f"{scheme}://127.0.0.1:{port}"

    def is_ready():
        assert process.poll() is None
        with suppress(OSError):
            return http(f"{endpoint}/readyz")[0] == 200

    # Use a new session, because Apache signals its whole process group when it stops.
    with subprocess.Popen(
        [USR / program, *arguments], cwd=tmp_path, env=environment, start_new_session=True
    ) as process:
        try:
            wait_until(is_ready)
            yield endpoint
        finally:
            process.terminate()


def test_every_recipe_has_a_launcher():
    assert {path.name for path in RECIPES.iterdir()} == LAUNCHERS.keys()


def test_signatures_and_checksums_stay_valid(proxy, credentials):
    db = client(proxy, credentials=credentials)
    table, large = create_table(db), item(pk="a", text="x" * 100_000)
    db.put_item(TableName=table, Item=large)
    with expect_error("InvalidSignatureException"):
        client(proxy, credentials=(credentials[0], "wrong")).list_tables()
    db.close()

    request = json.dumps({"TableName": table, "Key": item(pk="a")}).encode()
    _, _, body = signed_request(proxy, credentials, "GetItem", request)
    assert json.loads(body)["Item"] == large
    headers = {"Content-Encoding": "gzip", "Accept-Encoding": "gzip, deflate"}
    _, response_headers, body = signed_request(
        proxy, credentials, "GetItem", gzip.compress(request), headers
    )
    if response_headers.get("Content-Encoding") == "gzip":
        body = gzip.decompress(body)
    assert json.loads(body)["Item"] == large


@pytest.fixture(scope="module")
def yjs_token(server):
    """A token for the room `a/b` of the table `rooms`."""
    key, _ = server.key("rooms", "read,write,define,observe:*")
    table = f"{server.endpoint}/v1/tables/rooms"
    headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
    http(table, b'{"reconciler": "yjs", "n": 1}', "PUT", **headers)
    _, _, body = http(f"{table}/yjs-tokens", b'{"room": "a/b", "access": "read"}', **headers)
    return json.loads(body)["token"]


def test_websockets_are_forwarded(proxy, yjs_token):
    url = f"ws{proxy.removeprefix('http')}/v1/tables/rooms/yjs/a/b?token={yjs_token}"
    with connect(url, proxy=None, open_timeout=WAIT_TIMEOUT) as socket:
        # A sync request with an empty state vector gets the document, which is empty.
        socket.send(bytes([0, 0, 1, 0]))
        assert socket.recv(WAIT_TIMEOUT) == bytes([0, 1, 2, 0, 0])
