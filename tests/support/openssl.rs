//! Creates authorities, certificates and revocation lists with `openssl`, in a temporary directory.

use std::{fs, path::PathBuf, process::Command};

use phalanx::certs::Identity;
use tempfile::TempDir;

use crate::support::skip::require_openssl;

/// The extensions of a CA certificate.
pub(crate) const AUTHORITY: &str = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign,cRLSign\nsubjectKeyIdentifier=hash\n";
const CONFIGURATION: &str = "[ca]\ndefault_ca = any\n[any]\nnew_certs_dir = .\nrand_serial = yes\nunique_subject = no\n\
    default_md = sha256\ndefault_days = 90\ndefault_crl_days = 365\npolicy = names\n[names]\ncommonName = optional\n";

/// A directory with keys (`NAME.key`), certificates (`NAME.pem`) and lists.
pub(crate) struct OpenSsl(TempDir);

impl OpenSsl {
    /// `None` where it is not installed.
    pub(crate) fn new() -> Option<Self> {
        require_openssl().then(|| Self(tempfile::tempdir().unwrap()))
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    pub(crate) fn read(&self, files: &[&str]) -> Vec<u8> {
        files
            .iter()
            .flat_map(|file| fs::read(self.path(file)).unwrap())
            .collect()
    }

    #[track_caller]
    pub(crate) fn run(&self, arguments: &[&str]) {
        let output = Command::new("openssl")
            .args(arguments)
            .current_dir(self.0.path())
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{arguments:?}\n{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// `openssl ca` for the authority `by`. Each has revocations of its own.
    #[track_caller]
    fn ca(&self, by: &str, extensions: &str, arguments: &[&str]) {
        let database = format!("database = {by}.txt\ncrlnumber = {by}.number\n");
        let text = CONFIGURATION.replace("[names]", &format!("{database}[names]"))
            + "[more]\n"
            + extensions;
        fs::write(self.path("ca.conf"), text).unwrap();
        for (file, content) in [("txt", ""), ("number", "01")] {
            let path = self.path(&format!("{by}.{file}"));
            if !path.exists() {
                fs::write(path, content).unwrap();
            }
        }
        self.run(
            &[
                &[
                    "ca",
                    "-config",
                    "ca.conf",
                    "-batch",
                    "-keyfile",
                    &format!("{by}.key"),
                ],
                arguments,
            ]
            .concat(),
        );
    }

    /// Makes a certificate that `by` issues, or a root where that is the name itself.
    #[track_caller]
    pub(crate) fn issue(&self, name: &str, by: &str, extensions: &str) {
        let (key, request, out) = (
            format!("{name}.key"),
            format!("{name}.csr"),
            format!("{name}.pem"),
        );
        let (new, issuer) = (
            ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"],
            format!("{by}.pem"),
        );
        let subject = format!("/CN={name}");
        self.run(
            &[
                &[
                    "req", "-new", "-nodes", "-keyout", &key, "-out", &request, "-subj", &subject,
                ],
                &new[..],
            ]
            .concat(),
        );
        let signer = if name == by {
            vec!["-selfsign"]
        } else {
            vec!["-cert", &issuer]
        };
        let certify = [
            "-notext",
            "-in",
            &request,
            "-out",
            &out,
            "-extensions",
            "more",
        ];
        self.ca(by, extensions, &[&certify[..], &signer].concat());
    }

    /// A node's certificate.
    #[track_caller]
    pub(crate) fn node(&self, name: &str, by: &str, extensions: &str) {
        let usual = format!(
            "subjectAltName=URI:spiffe://test/node/{name}\nextendedKeyUsage=serverAuth,clientAuth\n"
        );
        self.issue(name, by, &(usual + extensions));
    }

    /// Revokes certificates of `by`, and has it write all that it revoked into `out`.
    #[track_caller]
    pub(crate) fn list(&self, out: &str, by: &str, revoked: &[&str], extensions: &str) {
        let issuer = format!("{by}.pem");
        for name in revoked {
            self.ca(
                by,
                "",
                &["-cert", &issuer, "-revoke", &format!("{name}.pem")],
            );
        }
        // Without extensions it is of version 1, as openssl has it unless it is told otherwise.
        let more: &[&str] = if extensions.is_empty() {
            &[]
        } else {
            &["-crlexts", "more"]
        };
        self.ca(
            by,
            extensions,
            &[&["-cert", &issuer, "-gencrl", "-out", out], more].concat(),
        );
    }

    /// The identity of a node that trusts `roots`; `issuers` follow its certificate.
    pub(crate) fn identity(&self, name: &str, issuers: &[&str], roots: &[&str]) -> Identity {
        let pem = |names: &[&str]| {
            let files: Vec<_> = names.iter().map(|name| format!("{name}.pem")).collect();
            self.read(&files.iter().map(String::as_str).collect::<Vec<_>>())
        };
        let chain = [&[name], issuers].concat();
        Identity::from_pem(
            &pem(roots),
            &pem(&chain),
            &self.read(&[&format!("{name}.key")]),
        )
        .unwrap()
    }
}
