//! Runs `phalanx roll` in the background, and then the command that its error names.

use std::{ffi::OsString, fs, path::Path};

use crate::support::{
    agents::{Agent, Desk, PHALANX},
    process::{Outcome, Process, outcome},
};

/// A roll that is under way, killed when dropped.
pub(crate) struct Rolling<'a> {
    pub(crate) process: Process,
    desk: &'a Desk,
    name: &'a str,
}

impl Desk {
    /// Starts a roll, whose output goes to files of that name.
    pub(crate) fn roll<'a>(
        &'a self,
        name: &'a str,
        agent: &Agent,
        arguments: &[&str],
    ) -> Rolling<'a> {
        let mut command = self.command(&[&["roll"], arguments].concat());
        command
            .env("PHALANX_SOCKET", &agent.socket)
            .env("USER", name)
            .env_remove("SUDO_USER");
        command.stdout(fs::File::create(self.path(&format!("{name}.out"))).unwrap());
        Rolling {
            process: self.logged(name, &mut command),
            desk: self,
            name,
        }
    }

    /// Hands the command after `next:` to a shell, and asserts that it succeeds.
    #[track_caller]
    pub(crate) fn go_on(&self, agent: &Agent, stopped: &Outcome) -> String {
        let line = stopped
            .err
            .lines()
            .find_map(|line| line.strip_prefix("next: "));
        let line = line.unwrap_or_else(|| panic!("no command is named:\n{}", stopped.err));
        let mut path = OsString::from(Path::new(PHALANX).parent().unwrap());
        path.push(":");
        path.push(std::env::var_os("PATH").unwrap());
        let mut command = self.command_of("sh", &["-c", line]);
        let ran = outcome(
            &command
                .env("PATH", path)
                .env("PHALANX_SOCKET", &agent.socket)
                .output()
                .unwrap(),
        );
        assert_eq!(ran.code, Some(0), "{line}\n{}{}", ran.out, ran.err);
        ran.out
    }
}

impl Rolling<'_> {
    pub(crate) fn output(&self) -> String {
        self.desk.read(&format!("{}.out", self.name))
    }

    pub(crate) async fn ended(mut self) -> Outcome {
        let code = self.process.ended().await;
        Outcome {
            code,
            out: self.output(),
            err: self.desk.log(self.name),
        }
    }

    /// Waits for the end, and asserts the exit code and a text in the output.
    pub(crate) async fn ends(self, code: i32, text: &str) -> Outcome {
        let ran = self.ended().await;
        let said = format!("{}{}", ran.out, ran.err);
        assert!(
            ran.code == Some(code) && said.contains(text),
            "{:?}, not {code} and {text:?}:\n{said}",
            ran.code
        );
        ran
    }
}
