//! Tests of peer authentication with the cluster secret.

use kinfold_base::secret::{Secrets, SharedSecrets};
use kinfold_cluster::access::AuthMode;

use super::*;

/// Builds an authenticator with test secrets. Each byte of `secrets` is repeated to form one
/// 32-byte secret.
fn authenticator(mode: AuthMode, secrets: &[u8]) -> PeerAuthenticator {
    let lines: Vec<String> =
        secrets.iter().map(|byte| Secrets::from_bytes([*byte; 32]).to_base64()).collect();
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), lines.join("\n")).expect("written");
    let secrets = (!secrets.is_empty()).then(|| Secrets::read(file.path()).expect("secrets"));
    PeerAuthenticator::new(mode, secrets.map(SharedSecrets::new))
}

#[test]
fn peers_with_common_secret_can_connect() {
    use AuthMode::{Enforce, Off, Warn};
    for (config_a, config_b, can_connect, expect_auth_failure) in [
        ((Off, &[][..]), (Off, &[][..]), true, false),
        ((Enforce, &[1]), (Enforce, &[1]), true, false),
        // These cases are the stages of rotating from secret 1 to secret 2. Each list holds one
        // node's secrets.
        ((Enforce, &[1, 2]), (Enforce, &[1]), true, false),
        ((Enforce, &[2, 1]), (Enforce, &[1, 2]), true, false),
        ((Enforce, &[2, 1]), (Enforce, &[2]), true, false),
        ((Enforce, &[1]), (Enforce, &[2]), false, true),
        ((Enforce, &[1]), (Off, &[]), false, true),
        ((Warn, &[1]), (Off, &[]), true, true),
        ((Warn, &[1]), (Warn, &[2]), true, true),
        ((Warn, &[1]), (Warn, &[1]), true, false),
        ((Warn, &[1]), (Enforce, &[1]), true, false),
        ((Warn, &[1]), (Enforce, &[2]), false, true),
    ] {
        let mut net = SocketCluster::default();
        for (name, (mode, secrets)) in [("a", config_a), ("b", config_b)] {
            net.authenticators.insert(name.into(), authenticator(mode, secrets));
            net.start(name);
        }
        for (from, to) in [("a", "b"), ("b", "a")] {
            if !can_connect {
                net.expect_rejected(from, to);
                continue;
            }
            net.send(from, to, probe(1));
            let inputs = net.receive(to);
            assert!(
                matches!(inputs[..], [Input::Peer { .. }]),
                "{config_a:?} and {config_b:?}: {inputs:?}"
            );
        }
        let saw_auth_failure = net.authenticators["a"].unauthenticated_count() > 0;
        assert_eq!(saw_auth_failure, expect_auth_failure, "{config_a:?} and {config_b:?}");
    }
}

#[test]
fn accepting_node_records_a_peer_with_a_wrong_secret() {
    for mode in [AuthMode::Enforce, AuthMode::Warn] {
        let mut net = SocketCluster::default();
        net.authenticators.insert("a".into(), authenticator(AuthMode::Enforce, &[1]));
        net.authenticators.insert("b".into(), authenticator(mode, &[2]));
        net.start("a");
        net.start("b");
        net.expect_rejected("a", "b");
        assert!(net.authenticators["b"].unauthenticated_count() > 0, "{mode}");
    }
}

#[test]
fn peer_with_revoked_secret_is_disconnected() {
    let mut net = SocketCluster::default();
    let shared_secrets = SharedSecrets::new(Secrets::from_bytes([1; 32]));
    let authenticator_a = PeerAuthenticator::new(AuthMode::Enforce, Some(shared_secrets.clone()));
    net.authenticators.insert("a".into(), authenticator_a);
    net.authenticators.insert("b".into(), authenticator(AuthMode::Enforce, &[1]));
    net.start("a");
    net.start("b");
    net.send("b", "a", probe(1));
    net.receive("a");
    assert!(shared_secrets.replace(Secrets::from_bytes([2; 32])));
    net.send("b", "a", probe(2));
    net.wait_for_inputs("b", &|inputs| {
        let is_failure =
            |input: &Input| matches!(input, Input::Disconnected { .. } | Input::Undelivered { .. });
        inputs.iter().any(is_failure)
    });
    assert!(net.wait_for_inputs("a", &|_| true).is_empty());
}

/// An authentication proof is valid only for the connection and role for which it was computed.
#[test]
fn auth_proof_cannot_be_reflected_or_replayed() {
    let mut net = SocketCluster::default();
    let secrets = Secrets::from_bytes([1; 32]);
    net.authenticators.insert("b".into(), authenticator(AuthMode::Enforce, &[1]));
    net.start("b");
    let nonce = "00".repeat(16);
    let initial_request = raw_handshake_request("a", "none", "10,11")
        .replace("\r\n\r\n", &format!("\r\nKinfold-Nonce: {nonce}\r\n\r\n"));
    let mut stream = connect_raw(&net, "b", &initial_request);
    let challenge = read_response(&mut stream);
    assert!(challenge.starts_with("HTTP/1.1 401 "), "{challenge}");
    let header_value = |name: &str| {
        let lines = challenge.lines();
        let mut matching_values =
            lines.filter_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        matching_values.next().expect(name).to_owned()
    };
    // Authentication fails if the client echoes the server's own HMAC proof (a reflection attack).
    let server_proof = header_value("kinfold-proof");
    let request_with_proof = |proof: &str| {
        let proof = format!("\r\nKinfold-Proof: {proof}\r\n\r\n");
        initial_request.replace("\r\n\r\n", &proof)
    };
    let reflected_request = request_with_proof(&server_proof);
    stream.write_all(reflected_request.as_bytes()).expect("write succeeds");
    let response = read_response(&mut stream);
    assert!(response.contains("other_secret"), "{response}");
    // Authentication fails if a valid HMAC proof is replayed on a connection that received no
    // challenge.
    let server_nonce = data_encoding::HEXLOWER.decode(header_value("kinfold-nonce").as_bytes());
    let hmac_inputs: [&[u8]; 10] = [
        b"kinfold peer",
        b"dialling",
        &[0; 16],
        &server_nonce.expect("hex"),
        b"a",
        b"b",
        b"none",
        b"none",
        b"11",
        b"",
    ];
    let proof = data_encoding::HEXLOWER.encode(&secrets.sign(&hmac_inputs)[0]);
    let response = send_raw_request(&net, "b", &request_with_proof(&proof));
    assert!(response.contains("other_secret"), "{response}");
    // Authentication succeeds with a valid HMAC proof on the connection that received the
    // challenge.
    let mut stream = connect_raw(&net, "b", &initial_request);
    let challenge = read_response(&mut stream);
    let nonce = challenge.lines().find_map(|line| line.strip_prefix("kinfold-nonce: "));
    let nonce = data_encoding::HEXLOWER.decode(nonce.expect("one").as_bytes());
    let nonce = nonce.expect("hex");
    let hmac_inputs = std::array::from_fn::<&[u8], 10, _>(|index| match index {
        3 => &nonce,
        _ => hmac_inputs[index],
    });
    let proof = data_encoding::HEXLOWER.encode(&secrets.sign(&hmac_inputs)[0]);
    stream.write_all(request_with_proof(&proof).as_bytes()).expect("write succeeds");
    let response = read_response(&mut stream);
    assert!(response.starts_with("HTTP/1.1 101 "), "{response}");
}
