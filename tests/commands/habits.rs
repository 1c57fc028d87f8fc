//! First attempts at the command line: the help, words from other programs, and names of the wrong
//! kind.

use crate::support::{agents::Desk, wait::until};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn the_help_names_balancers_and_groups_the_commands() {
    let desk = Desk::new();
    for (line, code) in [("--help", 0), ("-h", 0), ("help", 0), ("", 2)] {
        let help = desk.line(line, code);
        assert!(
            help.lines()
                .next()
                .unwrap()
                .contains("HAProxy, Envoy, nginx"),
            "{help}"
        );
        let headings: Vec<_> = help
            .lines()
            .filter_map(|line| line.strip_suffix(':'))
            .take(6)
            .collect();
        assert_eq!(
            headings,
            [
                "Look",
                "Orders",
                "Hosts",
                "Certificates",
                "Records",
                "Options"
            ]
        );
        assert!(
            help.contains("Look:\n  top ") && help.contains("Orders:\n  drain "),
            "{help}"
        );
    }
}

#[test]
fn words_of_other_programs_get_a_tip_by_their_meaning() {
    let desk = Desk::new();
    for (line, tip) in [
        ("status", Some("'top'")),
        ("drain web-1 --reason disk", Some("'--why'")),
        ("disable web-1 --reason=disk", Some("'--why'")),
        ("roll --reason disk", Some("'--why'")),
        ("undrain web-1 --reason disk", None),
    ] {
        let said = desk.line(&format!("--socket none.sock {line}"), 2);
        assert!(
            tip.map_or(!said.contains("tip"), |tip| said.contains(tip)),
            "{said}"
        );
        assert!(
            !said.contains("--json") && !said.contains("stats"),
            "{said}"
        );
    }
}

#[test]
fn a_command_outside_the_authoritys_directory_names_the_option() {
    let desk = Desk::new();
    desk.certify("lb-1");
    for line in [
        "token lb-2",
        "token list --dir lb-1",
        "node list",
        "issuer list",
        "ca rotate begin",
        "ca allow-issuers",
        "crl publish --out crl.pem",
    ] {
        let said = desk.line(line, 3);
        assert!(
            said.contains("with --dir DIR") && !said.contains("configuration"),
            "{line}: {said}"
        );
    }
}

#[tokio::test]
async fn a_listing_may_be_followed_by_list() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    for command in [
        "backends",
        "balancers",
        "events",
        "limits",
        "members",
        "roles",
        "sources",
    ] {
        desk.json(&agent, &[command, "list"]);
    }
    desk.fails(&agent, &words("backends list remove web-1"), 2);
}

#[tokio::test]
async fn a_name_of_the_wrong_kind_is_told_what_it_is() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    desk.ok(&agent, &words("backends add web-1 10.0.0.1:80 --pool web"));
    for order in [
        "drain",
        "undrain",
        "disable",
        "enable",
        "backends show",
        "backends remove",
        "roll --run : --ready :",
    ] {
        let said = desk.fails(&agent, &words(&format!("{order} lb-1")), 1);
        assert!(
            said.contains("lb-1 is a node") && !said.contains("web-1"),
            "{order}: {said}"
        );
    }
    assert!(
        desk.fails(&agent, &words("weight lb-1 5"), 1)
            .contains("lb-1 is a node")
    );
    for command in ["explain", "forget"] {
        assert!(
            desk.fails(&agent, &[command, "web-1"], 1)
                .contains("next: phalanx backends show web-1")
        );
        assert!(
            !desk
                .fails(&agent, &[command, "web-9"], 1)
                .contains("backend")
        );
    }
    assert!(
        desk.fails(&agent, &words("drain --zone lon"), 1)
            .contains("backends add NAME --zone lon")
    );
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn no_order_claims_an_effect_at_a_balancer_that_observes_or_is_frozen() {
        let desk = Desk::new();
        desk.write(
            "list.tmpl",
            "{% for b in backends if not b.down %}{{ b.name }}{% endfor %}",
        );
        for (name, setting, cause) in [
            ("lb-1", "observe = true", "only observe"),
            ("lb-2", "", "are frozen"),
        ] {
            let tables =
                format!("{setting}\n[[template]]\nsource = 'list.tmpl'\ntarget = '{name}.list'");
            desk.configure(name, "bind-port = 0", &tables);
            let agent = desk.start_configured(name).await;
            desk.ok(&agent, &words("backends add web-1 10.0.0.1:80"));
            desk.ok(&agent, &words("backends add web-2 10.0.0.2:80"));
            until("the balancer has it", || {
                desk.ok(&agent, &words("backends show web-1"))
                    .contains("/template")
            })
            .await;
            if setting.is_empty() {
                desk.ok(&agent, &["freeze"]);
            }
            let said = desk.ok(&agent, &words("drain web-1"));
            assert!(
                said.starts_with("web-1 is ordered to drain, but no balancer obeys"),
                "{said}"
            );
            for order in [
                "weight web-1 5",
                "undrain web-1",
                "disable web-1",
                "enable web-1",
            ] {
                let said = desk.ok(&agent, &words(order));
                assert!(
                    said.contains(&format!(
                        "nothing changes at {name}: the balancers there {cause}"
                    )),
                    "{said}"
                );
                assert!(!said.contains("requests"), "{said}");
            }
        }
    }
}
