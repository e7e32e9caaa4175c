//! `kinfold access certificates`: creates a private CA and node certificates, for operators without
//! their own PKI.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use kinfold_base::clock::{Clock, SystemClock};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde_json::json;
use time::{Duration, OffsetDateTime};

use super::files;
use crate::cli::error::CliError;
use crate::cli::output::Output;

/// Validity period of the CA certificate, in days.
const CA_VALIDITY_DAYS: i64 = 3650;
/// Validity period of a node certificate, in days. Some clients reject more than 398.
const NODE_CERT_VALIDITY_DAYS: i64 = 397;
/// Certificates are backdated by this much, to tolerate clocks that are behind the issuing
/// machine's.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::days(1);

/// A name in every node certificate, because a proxy verifies all nodes against one name.
const SHARED_HOST_NAME: &str = "kinfold.internal";

/// File name of the CA certificate.
pub const CA_CERTIFICATE_FILE: &str = "authority.pem";
/// File name of the CA's private key.
pub const CA_KEY_FILE: &str = "authority.key";

#[derive(Args, Debug)]
pub struct CertificatesArgs {
    /// Hosts to issue certificates for, one argument per node; separate a node's names and
    /// addresses with commas. Each certificate also has the name kinfold.internal, for proxies
    #[arg(required = true, value_name = "HOST[,HOST]")]
    hosts: Vec<String>,
    /// Output directory. If it already contains a CA, that CA signs the new certificates
    #[arg(long, value_name = "DIR", default_value = "certificates")]
    dir: PathBuf,
    /// Overwrite existing certificates
    #[arg(long)]
    renew: bool,
}

/// A certificate authority whose certificate and key are stored in a directory.
pub struct CertificateAuthority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

fn certificate_error(error: rcgen::Error) -> CliError {
    CliError::Usage(format!("failed to create a certificate: {error}"))
}

fn now() -> OffsetDateTime {
    let seconds = SystemClock::new().now().wall_us / 1_000_000;
    OffsetDateTime::from_unix_timestamp(seconds as i64).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

fn params(hosts: &[String], name: &str, days: i64) -> Result<CertificateParams, CliError> {
    let mut params = CertificateParams::new(hosts).map_err(certificate_error)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now() - CLOCK_SKEW_ALLOWANCE;
    params.not_after = now() + Duration::days(days);
    Ok(params)
}

impl CertificateAuthority {
    /// Loads the CA from `dir`, creating it if it does not exist.
    pub fn open(dir: &Path) -> Result<Self, CliError> {
        let file_error = |source| CliError::File { path: dir.to_owned(), source };
        std::fs::create_dir_all(dir).map_err(file_error)?;
        let certificate_path = dir.join(CA_CERTIFICATE_FILE);
        let key_path = dir.join(CA_KEY_FILE);
        if !certificate_path.exists() {
            let mut params = params(&[], "kinfold authority", CA_VALIDITY_DAYS)?;
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
            let key_pair = KeyPair::generate().map_err(certificate_error)?;
            let ca_certificate = params.self_signed(&key_pair).map_err(certificate_error)?;
            files::create(&key_path, &key_pair.serialize_pem())?;
            files::create(&certificate_path, &ca_certificate.pem())?;
        }
        let read = |path: &Path| {
            std::fs::read_to_string(path)
                .map_err(|source| CliError::File { path: path.to_owned(), source })
        };
        let key_pair = KeyPair::from_pem(&read(&key_path)?).map_err(certificate_error)?;
        let issuer = Issuer::from_ca_cert_pem(&read(&certificate_path)?, key_pair)
            .map_err(certificate_error)?;
        Ok(CertificateAuthority { dir: dir.to_owned(), issuer })
    }

    /// Returns the path of the CA certificate.
    pub fn certificate_path(&self) -> PathBuf {
        self.dir.join(CA_CERTIFICATE_FILE)
    }

    /// Issues a certificate for `hosts` and [`SHARED_HOST_NAME`] into `dir`, and returns the paths of
    /// the certificate and its private key. Existing files are an error unless `overwrite` is set.
    pub fn issue(
        &self,
        dir: &Path,
        name: &str,
        hosts: &[String],
        overwrite: bool,
    ) -> Result<[PathBuf; 2], CliError> {
        let mut hosts = hosts.to_vec();
        if !hosts.iter().any(|host| host == SHARED_HOST_NAME) {
            hosts.push(SHARED_HOST_NAME.to_owned());
        }
        let mut params = params(&hosts, name, NODE_CERT_VALIDITY_DAYS)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key_pair = KeyPair::generate().map_err(certificate_error)?;
        let node_certificate =
            params.signed_by(&key_pair, &self.issuer).map_err(certificate_error)?;
        let [certificate_path, key_path] =
            ["pem", "key"].map(|extension| dir.join(format!("{name}.{extension}")));
        let write = if overwrite { files::replace } else { files::create };
        write(&certificate_path, &node_certificate.pem())?;
        write(&key_path, &key_pair.serialize_pem())?;
        Ok([certificate_path, key_path])
    }
}

/// Returns the name of a host's certificate and key files, without the extension.
pub fn file_stem(host: &str) -> String {
    host.replace([':', '*'], "_")
}

/// Rejects hosts that are not valid in a certificate, which would otherwise cause obscure TLS
/// failures.
fn check_host(host: &str) -> Result<(), CliError> {
    let is_address = host.parse::<IpAddr>().is_ok();
    if host.contains(':') && !is_address {
        let message = format!("{host}: specify only the host name, without https:// or a port");
        return Err(CliError::Usage(message));
    }
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '*');
    if is_address || host.chars().all(is_name) {
        Ok(())
    } else {
        Err(CliError::Usage(format!("{host:?} is not a valid host name")))
    }
}

pub fn run(output: &Output, args: &CertificatesArgs) -> Result<(), CliError> {
    if args.renew && !args.dir.join(CA_CERTIFICATE_FILE).exists() {
        return Err(CliError::Usage(format!(
            "{} has no {CA_CERTIFICATE_FILE}; set --dir to the directory in which the first \
             certificates were created",
            args.dir.display()
        )));
    }
    let authority = CertificateAuthority::open(&args.dir)?;
    let mut issued_certificates = Vec::new();
    for hosts in &args.hosts {
        let hosts: Vec<String> = hosts
            .split(',')
            .map(|host| {
                let host = host.trim();
                let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
                address.unwrap_or(host).to_owned()
            })
            .filter(|host| !host.is_empty())
            .collect();
        let Some(first_host) = hosts.first() else {
            return Err(CliError::Usage("each node needs at least one host name".to_owned()));
        };
        hosts.iter().try_for_each(|host| check_host(host))?;
        let name = file_stem(first_host);
        if !args.renew && args.dir.join(format!("{name}.pem")).exists() {
            return Err(CliError::Usage(format!(
                "a certificate for {first_host} already exists; use --renew to replace it"
            )));
        }
        let files = authority.issue(&args.dir, &name, &hosts, args.renew)?;
        issued_certificates.push((hosts, files.map(|file| file.to_string_lossy().into_owned())));
    }
    let ca_path = authority.certificate_path();
    if output.json {
        let nodes: Vec<_> = issued_certificates
            .iter()
            .map(|(hosts, [certificate, key])| {
                json!({"hosts": hosts, "certificate": certificate, "key": key})
            })
            .collect();
        let ca_path = ca_path.to_string_lossy();
        return output.json(&json!({"authorities": ca_path, "nodes": nodes}));
    }
    let rows = issued_certificates.iter().map(|(hosts, [certificate, key])| {
        vec![hosts.join(", "), certificate.clone(), key.clone()]
    });
    output.table(&["node", "certificate", "key"], rows.collect())?;
    output.line(&format!(
        "Copy each node's two files and {} to that node, and add them to its config:\n\n\
         [tls]\n\
         certificate = \"…\"\n\
         key = \"…\"\n\
         authorities = \"…\"\n\n\
         Clients need the CA certificate: curl --cacert, kinfold --ca. Keep {CA_KEY_FILE} \
         to issue more certificates. Node certificates are valid for {NODE_CERT_VALIDITY_DAYS} \
         days.",
        ca_path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_names_and_ip_addresses_are_accepted() {
        for host in ["10.0.0.9", "::1", "a.internal", "*.example", "localhost"] {
            assert!(check_host(host).is_ok(), "{host}");
        }
        for invalid in ["10.0.0.9:8101", "[::1]:1", "https://a", "bad host", "a/b"] {
            assert!(check_host(invalid).is_err(), "{invalid}");
        }
    }
}
