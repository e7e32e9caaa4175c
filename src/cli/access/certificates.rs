//! `kinfold access certificates`: creates a private CA and node certificates, for operators without
//! their own PKI.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde_json::json;
use time::{Duration, OffsetDateTime};

use super::super::error::CliError;
use super::super::output::Output;
use super::files;
use crate::clock::{Clock, SystemClock};

/// Validity period of the CA certificate, in days.
const AUTHORITY_DAYS: i64 = 3650;
/// Validity period of a node certificate, in days. Some clients reject more than 398.
const NODE_DAYS: i64 = 397;
/// Certificates are backdated by this much, to tolerate clocks that are behind the issuing
/// machine's.
const EARLIER: Duration = Duration::days(1);

/// File name of the CA certificate and key, without the extension.
const AUTHORITY: &str = "authority";

#[derive(Args, Debug)]
pub struct CertificatesArgs {
    /// Hosts to issue certificates for, one argument per node; separate a node's names and
    /// addresses with commas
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
pub struct Authority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

fn failed(error: rcgen::Error) -> CliError {
    CliError::Usage(format!("no certificate can be made of this: {error}"))
}

fn now() -> OffsetDateTime {
    let seconds = SystemClock::new().now().wall_us / 1_000_000;
    OffsetDateTime::from_unix_timestamp(seconds as i64).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

fn params(hosts: &[String], name: &str, days: i64) -> Result<CertificateParams, CliError> {
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now() - EARLIER;
    params.not_after = now() + Duration::days(days);
    Ok(params)
}

impl Authority {
    /// Loads the CA from `dir`, creating it if it does not exist.
    pub fn open(dir: &Path) -> Result<Self, CliError> {
        let file = |source| CliError::File { path: dir.to_owned(), source };
        std::fs::create_dir_all(dir).map_err(file)?;
        let certificate = dir.join(format!("{AUTHORITY}.pem"));
        let key = dir.join(format!("{AUTHORITY}.key"));
        if !certificate.exists() {
            let mut params = params(&[], "kinfold authority", AUTHORITY_DAYS)?;
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
            let pair = KeyPair::generate().map_err(failed)?;
            let made = params.self_signed(&pair).map_err(failed)?;
            files::create(&key, &pair.serialize_pem())?;
            files::create(&certificate, &made.pem())?;
        }
        let read = |path: &Path| std::fs::read_to_string(path).map_err(file);
        let pair = KeyPair::from_pem(&read(&key)?).map_err(failed)?;
        let issuer = Issuer::from_ca_cert_pem(&read(&certificate)?, pair).map_err(failed)?;
        Ok(Authority { dir: dir.to_owned(), issuer })
    }

    /// Returns the path of the CA certificate.
    pub fn certificate(&self) -> PathBuf {
        self.dir.join(format!("{AUTHORITY}.pem"))
    }

    /// Issues a certificate for `hosts` and returns the paths of the certificate and its private
    /// key. Existing files are an error unless `overwrite` is set.
    pub fn issue(
        &self,
        name: &str,
        hosts: &[String],
        renews: bool,
    ) -> Result<[PathBuf; 2], CliError> {
        let mut params = params(hosts, name, NODE_DAYS)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let pair = KeyPair::generate().map_err(failed)?;
        let made = params.signed_by(&pair, &self.issuer).map_err(failed)?;
        let [certificate, key] = ["pem", "key"].map(|end| self.dir.join(format!("{name}.{end}")));
        let write = if renews { files::replace } else { files::create };
        write(&certificate, &made.pem())?;
        write(&key, &pair.serialize_pem())?;
        Ok([certificate, key])
    }
}

/// Rejects hosts that are not valid in a certificate, which would otherwise cause obscure TLS
/// failures.
fn check_host(host: &str) -> Result<(), CliError> {
    let is_address = host.parse::<IpAddr>().is_ok();
    if host.contains(':') && !is_address {
        let why = format!("{host}: a certificate names the host alone, without https:// and port");
        return Err(CliError::Usage(why));
    }
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '*');
    match is_address || host.chars().all(is_name) {
        true => Ok(()),
        false => Err(CliError::Usage(format!("{host:?} is no host"))),
    }
}

pub fn run(output: &Output, args: &CertificatesArgs) -> Result<(), CliError> {
    if args.renew && !args.dir.join(format!("{AUTHORITY}.pem")).exists() {
        return Err(CliError::Usage(format!(
            "{} has no {AUTHORITY}.pem: name the folder in which the first certificates were made, \
             with --dir",
            args.dir.display()
        )));
    }
    let authority = Authority::open(&args.dir)?;
    let mut made = Vec::new();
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
        let Some(first) = hosts.first() else {
            return Err(CliError::Usage("a node has a host".to_owned()));
        };
        hosts.iter().try_for_each(|host| check_host(host))?;
        // Replace characters that are unsafe in file names.
        let name = first.replace([':', '*'], "_");
        if !args.renew && args.dir.join(format!("{name}.pem")).exists() {
            return Err(CliError::Usage(format!(
                "there is a certificate for {first} already; --renew replaces it"
            )));
        }
        let files = authority.issue(&name, &hosts, args.renew)?;
        made.push((hosts, files.map(|file| file.to_string_lossy().into_owned())));
    }
    let authorities = authority.certificate();
    if output.json {
        let nodes: Vec<_> = made
            .iter()
            .map(|(hosts, [certificate, key])| {
                json!({"hosts": hosts, "certificate": certificate, "key": key})
            })
            .collect();
        let authorities = authorities.to_string_lossy();
        return output.json(&json!({"authorities": authorities, "nodes": nodes}));
    }
    let rows = made.iter().map(|(hosts, [certificate, key])| {
        vec![hosts.join(", "), certificate.clone(), key.clone()]
    });
    output.table(&["node", "certificate", "key"], rows.collect())?;
    output.line(&format!(
        "Copy each node its two files and {}, and name them in its config:\n\n[tls]\n\
         certificate = \"…\"\nkey = \"…\"\nauthorities = \"…\"\n\nClients take the last one: curl \
         --cacert, kinfold --ca. Keep {AUTHORITY}.key where you make certificates; they are good \
         for {NODE_DAYS} days.",
        authorities.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_names_and_addresses() {
        for host in ["10.0.0.9", "::1", "a.internal", "*.example", "localhost"] {
            assert!(check_host(host).is_ok(), "{host}");
        }
        for wrong in ["10.0.0.9:8101", "[::1]:1", "https://a", "bad host", "a/b"] {
            assert!(check_host(wrong).is_err(), "{wrong}");
        }
    }
}
