//! The TLS settings of checks, and their files, which are read again when they change. Nothing is
//! shared with the cluster's TLS.
//!
//! Checks use TLS 1.2 or 1.3. An unusable file or an expired client certificate keeps the agent
//! from starting. If a renewed file is unusable, the agent warns and keeps the previous one. If the
//! client certificate expires later, the checks report no result.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

#[cfg(feature = "aws-lc-rs")]
use rustls::crypto::aws_lc_rs as backend;
#[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
use rustls::crypto::ring as backend;
use rustls::{
    ClientConfig,
    client::Resumption,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    sign::{CertifiedKey, SingleCertAndKey},
};
use serde::Deserialize;
use tokio::time::Instant;
use x509_parser::{certificate::Validity, parse_x509_certificate};
use zeroize::Zeroizing;

use super::verifier::{BackendVerifier, is_valid_at};
use crate::{
    agent::{
        clock,
        setting_values::{is_pem, resolve_paths},
        sync::lock,
    },
    display,
};

/// The interval at which the files are polled while checks run.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The system's roots are hundreds of files, so they are reloaded only at this age.
const SYSTEM_ROOTS_AGE_MAX: Duration = Duration::from_secs(600);
const MIB: u64 = 1_024 * 1_024;
const FILE_LEN_MAX: u64 = 4 * MIB;
const NO_CERTIFICATE: &str = "it has no certificate, or a damaged one; use PEM";
const NO_SYSTEM_ROOTS: &str = "this system has no root certificates; install them, or set tls.ca";

/// The keys `tls.…` of a `[[check]]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct CheckTls {
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    pub(super) server_name: Option<String>,
    /// Any certificate passes, as at nginx and Envoy by default.
    #[serde(default)]
    skip_verify: bool,
    /// The protocol to offer in the handshake.
    #[serde(skip)]
    pub(super) alpn: Option<&'static str>,
    #[serde(skip)]
    cache: FileCache,
}

/// The loaded files. All caches compare equal, so that a renewal does not make two configurations
/// differ.
#[derive(Clone, Default)]
struct FileCache(Arc<Mutex<Option<LoadedFiles>>>);

impl PartialEq for FileCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for FileCache {}

impl fmt::Debug for FileCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

/// The contents of `ca`, `cert` and `key`; empty where the setting is absent.
#[derive(PartialEq, Eq)]
struct FileContents {
    ca: Zeroizing<Vec<u8>>,
    cert: Zeroizing<Vec<u8>>,
    key: Zeroizing<Vec<u8>>,
}

struct LoadedFiles {
    config: Arc<ClientConfig>,
    /// The validity of the client certificate.
    validity: Option<Validity>,
    contents: FileContents,
    loaded_at: Instant,
    polled_at: Instant,
    /// The error of the last reload, which is not logged again.
    logged_error: Option<String>,
}

impl CheckTls {
    /// Reads `tls = true` or a table. No error quotes a value, which may be a key.
    pub(super) fn from_value(value: toml::Value) -> Result<Option<Self>, String> {
        let tls: Self = match value {
            toml::Value::Boolean(true) => return Ok(Some(Self::default())),
            toml::Value::Boolean(false) => return Ok(None),
            toml::Value::Table(keys) if keys.values().any(is_pem) => {
                return Err("tls has a key or certificate in it; give the path of its file".into());
            }
            toml::Value::Table(keys) => keys
                .try_into()
                .map_err(|error| format!("tls: {}", error.message()))?,
            _ => {
                return Err(
                    "tls is true, or has the keys ca, cert, key, server-name and skip-verify"
                        .into(),
                );
            }
        };

        let has_incomplete_identity = tls.cert.is_some() != tls.key.is_some();
        if has_incomplete_identity {
            return Err(
                "a client certificate needs both tls.cert and tls.key, which may name one file"
                    .into(),
            );
        }
        if tls.skip_verify && tls.ca.is_some() {
            return Err("tls.skip-verify contradicts tls.ca; take one out".into());
        }

        Ok(Some(tls))
    }

    /// Resolves the paths and reads the files.
    pub(super) fn load_files(&mut self, dir: &Path) -> Result<(), String> {
        resolve_paths(dir, [&mut self.ca, &mut self.cert, &mut self.key]);
        // The configuration stays in the cache.
        self.config()?;
        Ok(())
    }

    /// Returns the configuration for a handshake. While the files are unusable, as in the middle of
    /// a renewal, the previous configuration stays in use.
    pub(super) fn config(&self) -> Result<Arc<ClientConfig>, String> {
        let mut cache = lock(&self.cache.0);
        let loaded = match &mut *cache {
            Some(loaded) => loaded,
            empty => {
                let contents = self.read_files()?;
                let loaded = self.load(contents)?;
                empty.insert(loaded)
            }
        };

        if loaded.polled_at.elapsed() >= FILE_POLL_INTERVAL {
            self.poll_files(loaded);
        }

        self.check_validity(loaded.validity.as_ref())?;
        Ok(Arc::clone(&loaded.config))
    }

    /// Reloads the files, and logs an error unless it is the same as at the last poll.
    fn poll_files(&self, loaded: &mut LoadedFiles) {
        let error = self.reload(loaded).err();
        if let Some(error) = &error
            && loaded.logged_error.as_ref() != Some(error)
        {
            tracing::warn!(
                fault = %error,
                advice = "correct the file; checks go on with the previous files",
                "cannot reload the TLS files of a check"
            );
        }

        loaded.polled_at = clock::now();
        loaded.logged_error = error;
    }

    fn reload(&self, loaded: &mut LoadedFiles) -> Result<(), String> {
        let contents = self.read_files()?;
        // Without `tls.ca` the roots are the system's, whose changes `contents` does not show.
        let has_old_roots = self.ca.is_none() && loaded.loaded_at.elapsed() >= SYSTEM_ROOTS_AGE_MAX;
        if contents != loaded.contents || has_old_roots {
            *loaded = self.load(contents)?;
        }

        self.check_validity(loaded.validity.as_ref())
    }

    fn read_files(&self) -> Result<FileContents, String> {
        Ok(FileContents {
            ca: read_file("ca", self.ca.as_deref())?,
            cert: read_file("cert", self.cert.as_deref())?,
            key: read_file("key", self.key.as_deref())?,
        })
    }

    fn load(&self, contents: FileContents) -> Result<LoadedFiles, String> {
        #[cfg_attr(
            not(feature = "aws-lc-rs"),
            expect(deprecated, reason = "ring is the build's own choice")
        )]
        let provider = Arc::new(backend::default_provider());
        let FileContents { ca, cert, key } = &contents;
        let verifier = self.verifier(ca, &provider)?;

        let identity = if self.cert.is_some() {
            Some(self.identity(cert, key, &provider)?)
        } else {
            None
        };
        let validity = identity.as_ref().map(|(_, validity)| validity.clone());
        self.check_validity(validity.as_ref())?;

        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match identity {
            Some((certified_key, _)) => {
                let resolver = Arc::new(SingleCertAndKey::from(certified_key));
                builder.with_client_cert_resolver(resolver)
            }
            None => builder.with_no_client_auth(),
        };

        if let Some(protocol) = self.alpn {
            config.alpn_protocols.push(Vec::from(protocol));
        }

        // A resumed session would hide a certificate that has expired.
        config.resumption = Resumption::disabled();

        let now = clock::now();
        Ok(LoadedFiles {
            config: config.into(),
            validity,
            contents,
            loaded_at: now,
            polled_at: now,
            logged_error: None,
        })
    }

    fn verifier(
        &self,
        ca: &[u8],
        provider: &Arc<CryptoProvider>,
    ) -> Result<BackendVerifier, String> {
        match &self.ca {
            Some(path) => certificates(ca)
                .and_then(|roots| BackendVerifier::new(roots, provider))
                .ok_or_else(|| file_error("ca", Some(path), NO_CERTIFICATE)),
            None if self.skip_verify => Ok(BackendVerifier::accepting_all(provider)),
            None => {
                let roots = rustls_native_certs::load_native_certs().certs;
                BackendVerifier::new(roots, provider).ok_or_else(|| NO_SYSTEM_ROOTS.into())
            }
        }
    }

    fn identity(
        &self,
        cert: &[u8],
        key: &[u8],
        provider: &CryptoProvider,
    ) -> Result<(CertifiedKey, Validity), String> {
        let no_certificate = || file_error("cert", self.cert.as_deref(), NO_CERTIFICATE);
        let chain = certificates(cert).ok_or_else(no_certificate)?;
        let (_, leaf) = parse_x509_certificate(&chain[0]).map_err(|_| no_certificate())?;

        let key = PrivateKeyDer::from_pem_slice(key)
            .ok()
            .and_then(|key| provider.key_provider.load_private_key(key).ok());
        let Some(key) = key else {
            let reason = "it has no usable private key; use PEM without a passphrase";
            return Err(file_error("key", self.key.as_deref(), reason));
        };

        // rustls would compare the keys too, but refuses the certificates of version 1 that
        // `openssl x509 -req` makes.
        let is_wrong_key = key
            .public_key()
            .is_some_and(|public| *public != *leaf.public_key().raw);
        if is_wrong_key {
            let reason = "it is not the key of the first certificate in tls.cert";
            return Err(file_error("key", self.key.as_deref(), reason));
        }

        let validity = leaf.validity().clone();
        Ok((CertifiedKey::new(chain, key), validity))
    }

    /// Fails if the client certificate is outside its validity period. Every backend would refuse
    /// it, and none of them would be to blame.
    fn check_validity(&self, validity: Option<&Validity>) -> Result<(), String> {
        let Some(validity) = validity else {
            return Ok(());
        };
        if is_valid_at(validity, UnixTime::now()) {
            return Ok(());
        }

        let Validity {
            not_before,
            not_after,
        } = validity;
        let reason = format!("it is valid only from {not_before} to {not_after}; renew it");
        Err(file_error("cert", self.cert.as_deref(), &reason))
    }
}

/// The name to request and to verify. An IPv6 address may have brackets.
pub(super) fn server_name(host: &str) -> Result<ServerName<'static>, String> {
    let name = host.trim_matches(['[', ']']).to_owned();
    ServerName::try_from(name).map_err(|_| {
        format!(
            "{} is no name for a certificate; set tls.server-name to a DNS name or an IP address",
            display::quoted(host)
        )
    })
}

fn read_file(key: &str, path: Option<&Path>) -> Result<Zeroizing<Vec<u8>>, String> {
    let Some(file) = path else {
        return Ok(Zeroizing::default());
    };

    // Opening a FIFO would block.
    if fs::metadata(file).is_ok_and(|metadata| !is_small_regular_file(&metadata)) {
        let reason = format!("it is no regular file of up to {} MiB", FILE_LEN_MAX / MIB);
        return Err(file_error(key, path, &reason));
    }

    let mut bytes = fs::read(file).map(Zeroizing::new).map_err(|error| {
        let reason = format!("it cannot be read ({error}); check path and rights");
        file_error(key, path, &reason)
    })?;

    // PEM is ASCII, so this undoes byte order marks and UTF-16.
    bytes.retain(|byte| byte.is_ascii() && *byte != 0);
    Ok(bytes)
}

fn is_small_regular_file(metadata: &fs::Metadata) -> bool {
    metadata.is_file() && metadata.len() <= FILE_LEN_MAX
}

/// The certificates of a file; `None` if it has none, or a damaged one.
fn certificates(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    let mut certificates = Vec::new();
    for der in CertificateDer::pem_slice_iter(pem) {
        let der = der.ok()?;
        if parse_x509_certificate(&der).is_err() {
            return None;
        }
        certificates.push(der);
    }

    // The parser skips a block that is indented, or that begins on the last line of another.
    let block_count = pem
        .split(|byte| *byte == b'-')
        .filter(|label| *label == b"BEGIN CERTIFICATE")
        .count();
    let is_complete = block_count > 0 && certificates.len() == block_count;
    is_complete.then_some(certificates)
}

fn file_error(key: &str, path: Option<&Path>, reason: &str) -> String {
    let path = path.map_or_default(display::path);
    format!("tls.{key} {path}: {reason}")
}
