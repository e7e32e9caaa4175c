//! Fuzzes the parsers for unauthenticated input: access keys, permissions, origins and signatures.

use kinfold_api::access::cors::WebOrigin;
use kinfold_base::secret::Secrets;
use kinfold_base::signing::SignableRequest;
use kinfold_cluster::access::{Grant, KeyId, Secret, Token};

use super::{MemoryBound, fuzz};

const SIGNED_AT_US: u64 = 1_700_000_000_000_000;

#[test]
fn fuzz_credentials() {
    let token = Token { id: KeyId([7; 10]), secret: Secret([9; 32]) };
    let secrets = Secrets::from_bytes([1; 32]);
    let signable_request = SignableRequest { method: "POST", path: "/v1/access/keys", body: b"{}" };
    let signature = signable_request.sign(&secrets, SIGNED_AT_US, &[3; 16]);
    let seed_inputs = [
        token.reveal(),
        "read,write:carts*/t1%2F".to_owned(),
        "https://shop.example:8443".to_owned(),
        signature.clone(),
    ];
    fuzz(
        "credentials",
        seed_inputs.map(String::into_bytes).to_vec(),
        MemoryBound { per_byte: 40, constant: 4 << 10 },
        |bytes| String::from_utf8_lossy(bytes).into_owned().into_bytes(),
        |text| {
            let text = std::str::from_utf8(text).expect("valid UTF-8");
            // No mutated signature may pass verification.
            let is_signed = signable_request.verify(&secrets, SIGNED_AT_US, text).is_ok();
            assert!(!is_signed || text.trim_end() == signature, "{text}");
            let is_origin = text.parse::<WebOrigin>().is_ok();
            let key = text.parse::<Token>().ok().map(|token| token.reveal());
            let grant = text.parse::<Grant>().ok().map(|grant| grant.to_string());
            let accepted_text = (is_origin || is_signed).then(|| text.to_owned());
            key.or(grant).or(accepted_text)
        },
        |text| text.clone().into_bytes(),
    );
}
