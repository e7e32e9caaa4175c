//! Fuzzes the parsers for unauthenticated input: access keys, permissions, origins and signatures.

use kinfold::api::access::browsers::Site;
use kinfold::protocol::access::{Grant, KeyId, Secret, Token};
use kinfold::secret::Secrets;
use kinfold::signing::Signed;

use super::{Bound, fuzz};

const THEN_US: u64 = 1_700_000_000_000_000;

#[test]
fn what_strangers_show() {
    let token = Token { id: KeyId([7; 10]), secret: Secret([9; 32]) };
    let secrets = Secrets::one([1; 32]);
    let signed = Signed { method: "POST", path: "/v1/access/keys", body: b"{}" };
    let signature = signed.sign(&secrets, THEN_US, &[3; 16]);
    let real = [
        token.reveal(),
        "read,write:carts*/t1%2F".to_owned(),
        "https://shop.example:8443".to_owned(),
        signature.clone(),
    ];
    fuzz(
        "what strangers show",
        real.map(String::into_bytes).to_vec(),
        Bound { per_byte: 40, constant: 4 << 10 },
        |bytes| String::from_utf8_lossy(bytes).into_owned().into_bytes(),
        |text| {
            let text = std::str::from_utf8(text).expect("it was made text");
            // No mutated signature may pass verification.
            let is_signed = signed.check(&secrets, THEN_US, text).is_ok();
            assert!(!is_signed || text.trim_end() == signature, "{text}");
            let is_site = text.parse::<Site>().is_ok();
            let key = text.parse::<Token>().ok().map(|token| token.reveal());
            let grant = text.parse::<Grant>().ok().map(|grant| grant.to_string());
            let as_is = (is_site || is_signed).then(|| text.to_owned());
            key.or(grant).or(as_is)
        },
        |shown| shown.clone().into_bytes(),
    );
}
