//! The key that a client sends, and the authorities that it trusts.

use std::path::Path;

use hyper::header::HeaderValue;
use kinfold_net::Authorities;

use crate::ClientError;

/// The key that a client sends, and the authorities against which it checks nodes' certificates. By
/// default there is no key, and the system's authorities are trusted.
#[derive(Clone, Debug, Default)]
pub struct Access {
    key: Option<HeaderValue>,
    authorities: Option<Authorities>,
}

impl Access {
    /// Sends this key, `kf_…`, with every request. Spaces and line ends around it are ignored.
    pub fn with_key(mut self, key: &str) -> Result<Self, ClientError> {
        let key = key.trim();
        if !key.starts_with("kf_") {
            return Err(ClientError::BadKey);
        }
        let value = HeaderValue::from_str(&format!("Bearer {key}"));
        let mut value = value.map_err(|_| ClientError::BadKey)?;
        // This hides the key when headers are printed.
        value.set_sensitive(true);
        self.key = Some(value);
        Ok(self)
    }

    /// Trusts the authorities in this PEM file, and no others.
    pub fn with_authorities(mut self, file: &Path) -> Result<Self, ClientError> {
        let authorities = Authorities::of_file(file);
        self.authorities = Some(
            authorities
                .map_err(|error| ClientError::BadAuthorities { reason: error.to_string() })?,
        );
        Ok(self)
    }

    /// The value of `Authorization`, if there is a key.
    pub fn authorization(&self) -> Option<&HeaderValue> {
        self.key.as_ref()
    }

    pub(crate) fn authorities(&self) -> Option<Authorities> {
        self.authorities.clone()
    }
}
