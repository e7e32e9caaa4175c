# A kinfold proxy for Varnish 7.1, in front of one node.
# Replace the addresses with your nodes'. See docs/install.md#load-balancers-and-proxies.
#
# `return (pass)` disables caching.

vcl 4.1;
backend kinfold {
    .host = "10.0.0.1:8101";
    .first_byte_timeout = 180s;
}
sub vcl_recv {
    if (req.http.upgrade ~ "(?i)^websocket$") {
        return (pipe);
    }
    return (pass);
}
sub vcl_pipe {
    set bereq.http.upgrade = req.http.upgrade;
    set bereq.http.connection = req.http.connection;
}
