"""Runs the proxy configurations in `deploy/proxies/`, and sends requests through them.

Only the addresses and paths are replaced. Each launcher adds the recipe to Debian's default
configuration, and turns on compression wherever a recipe can inherit it. `KINFOLD_PROXIES` is a
directory with the unpacked Debian packages (see `.ci/run`); by default, the installed proxies are used.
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
ROOT = Path(os.environ.get("KINFOLD_PROXIES", "/"))
USR, ETC = ROOT / "usr", ROOT / "etc"
# The media types that the tests read. Debian compresses the first in nginx, and the second too in
# Apache.
COMPRESSED_TYPES = ("text/html", "text/plain", "application/json", "application/x-ndjson")
# The modules that Debian's package enables when it is installed, and those that the recipe names.
APACHE_MODULES = """
    mpm_event authz_core authz_host authn_core auth_basic access_compat authn_file authz_user alias
    dir autoindex env mime negotiation setenvif filter deflate status reqtimeout proxy proxy_http
"""


def debian_config(path, *omitted):
    """Returns a default configuration file without the lines that start with one of `omitted`. Those
    refer to the machine's users, ports or directories."""
    if not (ETC / path).exists():
        pytest.skip(f"{ETC / path} is not installed")
    lines = (ETC / path).read_text().splitlines(keepends=True)
    return "".join(line for line in lines if not line.strip().startswith(omitted))


def nginx(recipe, port):
    modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{module}_temp_path {module};" for module in modules)
    compression = f"gzip_proxied any; gzip_types {' '.join(COMPRESSED_TYPES[1:])};"
    recipe = recipe.replace("listen 443", f"listen 127.0.0.1:{port}")
    main = debian_config(
        "nginx/nginx.conf", "#", "user", "pid", "error_log", "access_log", "include"
    )
    main = main.replace("http {", f"http {{ access_log off; {paths} {compression} {recipe}")
    return f"daemon off; master_process off; pid pid; {main}", "sbin/nginx -e stderr -p . -c config"


def haproxy(recipe, port):
    process = ("log", "chroot", "stats", "user", "group", "daemon", "errorfile")
    config = debian_config("haproxy/haproxy.cfg", *process)
    config += f"\ncompression algo gzip\ncompression type {' '.join(COMPRESSED_TYPES)}\n"
    config += recipe.replace("bind :443", f"bind 127.0.0.1:{port}")
    return config, "sbin/haproxy -n 100 -f config"


def apache(recipe, port):
    lines = ["Define APACHE_RUN_DIR .", "Define APACHE_LOG_DIR .", "Define APACHE_PID_FILE pid"]
    lines += ["Define APACHE_RUN_USER www-data", "Define APACHE_RUN_GROUP www-data"]
    lines += [debian_config("apache2/apache2.conf", "#", "Include")]
    for name in APACHE_MODULES.split():
        lines += [f'LoadModule {name}_module "{USR}/lib/apache2/modules/mod_{name}.so"']
    for name in APACHE_MODULES.split():
        if (ETC / (path := f"apache2/mods-available/{name}.conf")).exists():
            lines += [debian_config(path, "#", "TypesConfig")]
    lines += [f"Listen 127.0.0.1:{port}", "ServerName localhost", "TypesConfig /dev/null"]
    lines += [f"AddOutputFilterByType DEFLATE {' '.join(COMPRESSED_TYPES)}"]
    config = "\n".join([*lines, recipe.replace("*:80", f"*:{port}")])
    return config, "sbin/apache2 -D FOREGROUND -d . -f config"


def caddy(recipe, port):
    config = "{\nadmin off\nauto_https off\n}\n"
    # Debian's file has only another site, from which the recipe inherits nothing.
    config += recipe.replace(":443 {", f":{port} {{\nbind 127.0.0.1")
    return config, "bin/caddy run --adapter caddyfile --config config"


def varnish(recipe, port):
    # The recipe replaces Debian's file.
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


@pytest.fixture(scope="module")
def notes(server):
    """The headers of a client that accepts gzip, and can use the strict table `notes`."""
    key, _ = server.key("notes", "read,write,define,observe:*")
    headers = {"Authorization": f"Bearer {key}", "Accept-Encoding": "gzip"}
    settings = b'{"consistency": "strict", "n": 1, "changes": "1h"}'
    url = f"{server.endpoint}/v1/tables/notes"
    assert http(url, settings, "PUT", Content_Type="application/json", **headers)[0] == 201
    wait_until(lambda: http(f"{url}/items/absent", **headers)[0] == 404)
    return headers


def test_etags_stay_valid(proxy, server, notes):
    path, value = "/v1/tables/notes/items/plan", json.dumps("word " * 1000).encode()
    for content_type in COMPRESSED_TYPES:
        write = {**notes, "Content-Type": content_type}
        assert http(proxy + path, value, "PUT", **write)[0] == 204
        _, headers, body = http(proxy + path, **notes)
        etag = headers["ETag"]
        assert etag == http(server.endpoint + path, **notes)[1]["ETag"], content_type
        assert (body, headers["Content-Type"]) == (value, content_type)
        status, headers, _ = http(f"{proxy}{path}?wait=50ms", If_None_Match=etag, **notes)
        assert (status, headers["ETag"]) == (304, etag)
        assert http(proxy + path, value + b" ", "PUT", If_Match=etag, **write)[0] == 204
        assert http(proxy + path, value, "PUT", If_Match=etag, **write)[0] == 412
        assert http(f"{proxy}{path}?wait=30s", If_None_Match=etag, **notes)[0] == 200


def test_stream_delivers_each_change_before_the_next(proxy, server, notes):
    table = f"{proxy}/v1/tables/notes"
    cursor = json.loads(http(f"{server.endpoint}/v1/tables/notes/changes", **notes)[2])["cursor"]
    headers = {**notes, "Accept": "application/x-ndjson"}
    request = urllib.request.Request(f"{table}/changes?cursor={cursor}&wait=30s", headers=headers)
    # The stream does not end, so a proxy that waits for a full buffer delivers nothing.
    with urllib.request.urlopen(request, timeout=WAIT_TIMEOUT) as stream:
        for key in ("first", "second"):
            assert http(f"{table}/items/{key}", b"1", "PUT", **notes)[0] == 204
            assert any(json.loads(line).get("partition_key") == key for line in stream)
