//! Gives and revokes grants with the certificate commands, and has `openssl` read the results.

use std::fs;

use phalanx::certs::Identity;
use serde_json::{Value, json};

use crate::support::{agents::Desk, openssl::OpenSsl, ports::reserved_udp_port};

const ADOPTION: &str = "another operator's agent should be running";
const THREE: &str = "--grant writes:a --grant writes:b --grant writes:c";

fn with_authority() -> Desk {
    let desk = Desk::new();
    desk.line("ca init edge", 0);
    desk
}

fn grants_in(desk: &Desk, dir: &str) -> String {
    let [ca, cert, key] = ["ca.pem", "cert.pem", "key.pem"].map(|file| desk.path(dir).join(file));
    Identity::from_pem_files(ca, cert, key)
        .unwrap()
        .grants()
        .to_string()
}

#[track_caller]
fn says(desk: &Desk, line: &str, code: i32, words: &str) {
    let output = desk.line(line, code);
    assert!(output.contains(words), "{line}\n{output}");
}

fn json_of(desk: &Desk, line: &str) -> Value {
    serde_json::from_str(&desk.line(&format!("--json {line}"), 0)).unwrap()
}

#[test]
fn the_commands_give_keep_and_show_grants_and_demote_only_after_a_revocation() {
    let desk = with_authority();
    says(
        &desk,
        "node issue job --grant admin --out job",
        2,
        "use operator, or writes:TYPE",
    );
    desk.line("node csr job --out job", 0);
    desk.line(
        &format!("node sign job/node.csr --id job {THREE} --out job"),
        0,
    );
    let all = "writes:a, writes:b, writes:c";
    for line in [
        "node renew job --out job",
        "node list",
        "inspect job/cert.pem",
    ] {
        says(&desk, line, 0, all);
    }
    assert_eq!(grants_in(&desk, "job"), all);
    let first = &json_of(&desk, "node list")["issued"][0];
    assert_eq!(first["grants"], json!(["writes:a", "writes:b", "writes:c"]));

    says(
        &desk,
        "node issue job --grant operator --out new",
        3,
        "node renew job --grant operator --out new",
    );
    says(
        &desk,
        "node renew job --grant writes:a --out job",
        3,
        "phalanx node revoke job",
    );
    says(
        &desk,
        &format!("node revoke {}", first["serial"].as_str().unwrap()),
        0,
        "job keeps its grants",
    );
    says(&desk, "node revoke job", 0, ADOPTION);
    desk.line("node issue job --out plain", 0);
    assert_eq!(grants_in(&desk, "plain"), "none");
    assert!(!desk.line("node revoke job", 0).contains(ADOPTION));
}

#[test]
fn revoking_an_operator_names_those_that_can_adopt_its_orders() {
    let desk = with_authority();
    for name in ["ops-1", "ops-2"] {
        desk.line(
            &format!("node issue {name} --grant operator --out {name}"),
            0,
        );
    }
    says(
        &desk,
        "node revoke ops-1",
        0,
        "phalanx roles there lists them for review (operators on record: ops-2)",
    );
}

mod slow {
    use super::*;

    #[test]
    fn the_last_operator_is_revoked_only_with_the_flag() {
        let (issue, token) = (
            "node issue ops --grant operator --out ops",
            "token ops --grant operator --out token",
        );
        for (make, revoke) in [
            (issue, "node revoke ops"),
            (issue, "node revoke SERIAL"),
            (issue, "node revoke --cert ops/cert.pem"),
            (token, "node revoke ops"),
            (token, "issuer revoke fra"),
            (
                "token --group ops --grant operator --out token",
                "token revoke ops --with-nodes",
            ),
        ] {
            let desk = with_authority();
            for name in ["lon", "fra"] {
                desk.line(
                    &format!("issuer create {name} --address 127.0.0.1:7947 --grant operator --out {name}"),
                    0,
                );
            }
            let made = json_of(&desk, &format!("{make} --zone fra"));
            let revoke = revoke.replace("SERIAL", made["serial"].as_str().unwrap());
            let list = || fs::read(desk.path("ca/crl.pem")).unwrap();
            let before = list();
            says(&desk, &revoke, 3, "the last operator (ops)");
            assert_eq!(list(), before);
            says(&desk, &format!("{revoke} --last-operator"), 0, ADOPTION);
            assert_ne!(list(), before);
        }
    }

    #[tokio::test]
    async fn a_host_enrols_with_several_grants_and_openssl_accepts_its_chain_and_lists() {
        let (desk, create) = (
            with_authority(),
            format!("issuer create fra --address {}", reserved_udp_port()),
        );
        desk.line(&format!("{create} {THREE} --out fra"), 0);
        let _issuer = desk.start_in("fra", &[], "127.0.0.1:0").await;
        desk.line("token job --grant writes:a --grant writes:c --out token", 0);
        desk.line("enrol --token-file token --out job", 0);
        assert_eq!(
            [grants_in(&desk, "job"), grants_in(&desk, "fra")],
            ["writes:a, writes:c", "none"]
        );
        for line in ["token list", "issuer list", "inspect token"] {
            says(&desk, line, 0, ", writes:c");
        }
        says(
            &desk,
            &format!("{create} --out next"),
            0,
            "its predecessor may grant writes:a",
        );

        let Some(openssl) = OpenSsl::new() else {
            return;
        };
        for file in ["ca.pem", "cert.pem", "crl.pem"] {
            fs::copy(desk.path("job").join(file), openssl.path(file)).unwrap();
        }
        for line in [
            "verify -CAfile ca.pem -untrusted cert.pem -CRLfile crl.pem -crl_check_all cert.pem",
            "x509 -in cert.pem -noout -subject -nameopt RFC2253 -out subject",
        ] {
            openssl.run(&line.split(' ').collect::<Vec<_>>());
        }
        let subject = String::from_utf8(openssl.read(&["subject"])).unwrap();
        assert!(
            subject.contains("OU=phalanx:writes:c,OU=phalanx:writes:a,"),
            "{subject}"
        );
    }
}
