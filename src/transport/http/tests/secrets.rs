//! Tests of peer authentication with the cluster secret.

use super::*;
use crate::protocol::access::Mode;
use crate::secret::{Secrets, Shared};

/// Builds an authenticator with one secret for each byte of `secrets`.
fn closure(mode: Mode, secrets: &[u8]) -> Closure {
    let lines: Vec<String> = secrets.iter().map(|byte| Secrets::one([*byte; 32]).line()).collect();
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), lines.join("\n")).expect("written");
    let secrets = (!secrets.is_empty()).then(|| Secrets::read(file.path()).expect("secrets"));
    Closure::new(mode, secrets.map(Shared::new))
}

#[test]
fn peers_that_hold_a_secret_in_common_talk() {
    use Mode::{Enforce, Off, Warn};
    for (one, other, talk, unproven) in [
        ((Off, &[][..]), (Off, &[][..]), true, false),
        ((Enforce, &[1]), (Enforce, &[1]), true, false),
        // Intermediate states of a secret rotation.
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
        let mut world = OnSockets::default();
        for (name, (mode, secrets)) in [("a", one), ("b", other)] {
            world.closures.insert(name.into(), closure(mode, secrets));
            world.start(name);
        }
        for (from, to) in [("a", "b"), ("b", "a")] {
            if !talk {
                world.expect_refused(from, to);
                continue;
            }
            world.send(from, to, probe(1));
            let inputs = world.take_when(to, &|inputs| !inputs.is_empty());
            assert!(
                matches!(inputs[..], [Input::Peer { .. }]),
                "{one:?} and {other:?}: {inputs:?}"
            );
        }
        let counted = world.closures["a"].unproven() > 0;
        assert_eq!(counted, unproven, "{one:?} and {other:?}");
    }
}

#[test]
fn who_holds_only_a_deleted_secret_is_not_heard_any_more() {
    let mut world = OnSockets::default();
    let shared = Shared::new(Secrets::one([1; 32]));
    let a = Closure::new(Mode::Enforce, Some(shared.clone()));
    world.closures.insert("a".into(), a);
    world.closures.insert("b".into(), closure(Mode::Enforce, &[1]));
    world.start("a");
    world.start("b");
    world.send("b", "a", probe(1));
    world.take_when("a", &|inputs| !inputs.is_empty());
    assert!(shared.replace(Secrets::one([2; 32])));
    world.send("b", "a", probe(2));
    world.take_when("b", &|inputs| {
        let is_over =
            |input: &Input| matches!(input, Input::Disconnected { .. } | Input::Undelivered { .. });
        inputs.iter().any(is_over)
    });
    assert!(world.take_when("a", &|_| true).is_empty());
}

/// An authentication proof is valid only for the connection and role for which it was computed.
#[test]
fn a_proof_is_good_once() {
    let mut world = OnSockets::default();
    let secrets = Secrets::one([1; 32]);
    world.closures.insert("b".into(), closure(Mode::Enforce, &[1]));
    world.start("b");
    let nonce = "00".repeat(16);
    let first = offer("a", "none", "3,4")
        .replace("\r\n\r\n", &format!("\r\nKinfold-Nonce: {nonce}\r\n\r\n"));
    let mut stream = connect_raw(&world, "b", &first);
    let asked = read_answer(&mut stream);
    assert!(asked.starts_with("HTTP/1.1 401 "), "{asked}");
    let of = |name: &str| {
        let lines = asked.lines();
        let mut found = lines.filter_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        found.next().expect(name).to_owned()
    };
    // Reflecting the node's own proof back to it fails.
    let reflected = of("kinfold-proof");
    let second = |proof: &str| {
        let proof = format!("\r\nKinfold-Proof: {proof}\r\n\r\n");
        first.replace("\r\n\r\n", &proof)
    };
    let reflection = second(&reflected);
    stream.write_all(reflection.as_bytes()).expect("it reads");
    let answer = read_answer(&mut stream);
    assert!(answer.contains("other_secret"), "{answer}");
    // Replaying a valid proof on a connection that was not challenged fails.
    let theirs = data_encoding::HEXLOWER.decode(of("kinfold-nonce").as_bytes());
    let parts: [&[u8]; 10] = [
        b"kinfold peer",
        b"dialling",
        &[0; 16],
        &theirs.expect("hex"),
        b"a",
        b"b",
        b"none",
        b"none",
        b"4",
        b"",
    ];
    let proof = data_encoding::HEXLOWER.encode(&secrets.prove(&parts)[0]);
    let answer = ask(&world, "b", &second(&proof));
    assert!(answer.contains("other_secret"), "{answer}");
    // A valid proof on the challenged connection succeeds.
    let mut stream = connect_raw(&world, "b", &first);
    let asked = read_answer(&mut stream);
    let nonce = asked.lines().find_map(|line| line.strip_prefix("kinfold-nonce: "));
    let nonce = data_encoding::HEXLOWER.decode(nonce.expect("one").as_bytes());
    let nonce = nonce.expect("hex");
    let parts = std::array::from_fn::<&[u8], 10, _>(|place| match place {
        3 => &nonce,
        _ => parts[place],
    });
    let proof = data_encoding::HEXLOWER.encode(&secrets.prove(&parts)[0]);
    stream.write_all(second(&proof).as_bytes()).expect("it reads");
    let answer = read_answer(&mut stream);
    assert!(answer.starts_with("HTTP/1.1 101 "), "{answer}");
}
