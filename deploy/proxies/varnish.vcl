# A kinfold proxy for Varnish 7.1, in front of one node.
# Replace the addresses with your nodes'. See docs/install.md#load-balancers-and-proxies.
#
# `return (pass)` disables caching.
#
# Varnish has no TLS, which access keys need, so it serves only clients on its own machine, such as a
# TLS terminator. Run it on the node's machine, and set `required = false` under [tls] in the node's
# config.

vcl 4.1;
backend kinfold {
    .host = "10.0.0.1:8101";
    .first_byte_timeout = 180s;
}
acl loopback {
    "127.0.0.0"/8;
    "::1";
}
sub vcl_recv {
    if (remote.ip !~ loopback) {
        return (synth(403, "Use HTTPS"));
    }
    if (req.http.upgrade ~ "(?i)^websocket$") {
        return (pipe);
    }
    return (pass);
}
sub vcl_pipe {
    set bereq.http.upgrade = req.http.upgrade;
    set bereq.http.connection = req.http.connection;
}
