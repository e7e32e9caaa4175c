//! Client credentials: the access key and the trusted certificate authorities.

use std::path::Path;

use hyper::header::HeaderValue;
use kinfold_net::TrustStore;

use crate::ClientError;

/// The access key to send and the certificate authorities to trust. The default has no key and uses
/// the system's trust store.
#[derive(Clone, Debug, Default)]
pub struct Access {
    key: Option<HeaderValue>,
    authorities: Option<TrustStore>,
}

impl Access {
    /// Sends this access key (`kf_…`) as a bearer token with every request. Surrounding whitespace
    /// is ignored.
    pub fn with_key(mut self, key: &str) -> Result<Self, ClientError> {
        let key = key.trim();
        if !key.starts_with("kf_") {
            return Err(ClientError::BadKey);
        }
        let value = HeaderValue::from_str(&format!("Bearer {key}"));
        let mut value = value.map_err(|_| ClientError::BadKey)?;
        // Keep the access key out of debug output.
        value.set_sensitive(true);
        self.key = Some(value);
        Ok(self)
    }

    /// Trusts only the certificate authorities in this PEM file.
    pub fn with_authorities(mut self, file: &Path) -> Result<Self, ClientError> {
        let authorities = TrustStore::from_file(file);
        self.authorities = Some(
            authorities
                .map_err(|error| ClientError::BadAuthorities { reason: error.to_string() })?,
        );
        Ok(self)
    }

    /// Trusts only the certificate authorities in this PEM text.
    pub fn with_authorities_pem(self, pem: &str) -> Result<Self, ClientError> {
        let authorities = TrustStore::from_pem(pem)
            .map_err(|error| ClientError::BadAuthorities { reason: error.to_string() })?;
        Ok(Access { authorities: Some(authorities), ..self })
    }

    /// Returns the value of the `Authorization` header, or `None` if no access key is set.
    pub fn authorization(&self) -> Option<&HeaderValue> {
        self.key.as_ref()
    }

    pub(crate) fn authorities(&self) -> Option<TrustStore> {
        self.authorities.clone()
    }
}
