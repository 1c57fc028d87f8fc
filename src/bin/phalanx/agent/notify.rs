//! Readiness notification: a datagram to systemd's `$NOTIFY_SOCKET`, and the ready file.

use std::{
    ffi::OsStr,
    io,
    net::{IpAddr, UdpSocket},
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
};

use phalanx_node::util::files::{self, Replacement};

/// Sends a state such as `READY=1` to systemd, if it started the agent (`sd_notify(3)`).
pub(super) fn send_to_systemd(state: &str) {
    let address = std::env::var_os("NOTIFY_SOCKET").unwrap_or_default();
    if address.is_empty() {
        return;
    }

    if let Err(error) = send(&address, state.as_bytes()) {
        tracing::warn!(
            %error,
            ?address,
            advice = "let the agent write to NOTIFY_SOCKET",
            "cannot notify the service manager"
        );
    }
}

fn send(address: &OsStr, state: &[u8]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    #[cfg(target_os = "linux")]
    if let Some(name) = address.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::{linux::net::SocketAddrExt, unix::net::SocketAddr};
        let abstract_address = SocketAddr::from_abstract_name(name)?;
        socket.send_to_addr(state, &abstract_address)?;
        return Ok(());
    }

    socket.send_to(state, address)?;
    Ok(())
}

/// A file with the node's name and address that exists while the node is up.
pub(super) struct ReadyFile {
    path: PathBuf,
    content: String,
}

impl ReadyFile {
    /// Checks that the file can be written.
    pub(super) fn check(path: &Path) -> Result<(), String> {
        let permissions = 0o666;
        Replacement::new(path, permissions)
            .map(drop)
            .map_err(|error| unwritable(path, &error))
    }

    /// Removes a file left by a killed agent. Keeps it if its port is in use on `host`, as that
    /// agent may still run.
    pub(super) fn remove_stale(path: &Path, host: IpAddr) -> Result<(), String> {
        Self::check(path)?;

        let content = files::read_text(path).unwrap_or_default();
        if let Some(port) = parse_port(&content)
            && is_port_in_use(host, port)
        {
            return Ok(());
        }

        match files::remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(format!(
                "ready-file {}: an old one cannot be removed ({error}); remove it",
                path.display()
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn write(path: &Path, node: &str, address: &str) -> Result<Self, String> {
        let content = format!("{node} {address}\n");
        files::replace(path, content.as_bytes()).map_err(|error| unwritable(path, &error))?;
        Ok(Self {
            path: path.into(),
            content,
        })
    }
}

/// The port in the content of a ready file, `NODE HOST:PORT`.
fn parse_port(content: &str) -> Option<u16> {
    let (_node_and_host, port) = content.trim_end().rsplit_once(':')?;
    port.parse().ok()
}

fn is_port_in_use(host: IpAddr, port: u16) -> bool {
    UdpSocket::bind((host, port)).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

fn unwritable(path: &Path, error: &io::Error) -> String {
    format!(
        "ready-file {}: it cannot be written ({error}); name another",
        path.display()
    )
}

impl Drop for ReadyFile {
    fn drop(&mut self) {
        // Another agent may have replaced the file.
        let is_own_file = files::read_text(&self.path).is_ok_and(|content| content == self.content);
        if is_own_file {
            let _ = files::remove(&self.path); // the next start replaces it
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn files_that_differ_only_in_their_extension_do_not_collide() {
        let dir = tempfile::tempdir().unwrap();
        // The temporary name of `ready`.
        fs::create_dir(dir.path().join(".ready.phalanx-new")).unwrap();

        let file = ReadyFile::write(&dir.path().join("ready.lb-1"), "lb-1", "127.0.0.1:1").unwrap();
        let content = fs::read_to_string(&file.path).unwrap();
        assert_eq!(content, "lb-1 127.0.0.1:1\n");
    }

    #[test]
    fn an_old_file_is_kept_only_if_its_port_is_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ready");
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        fs::write(&path, format!("lb-1 {address}\n")).unwrap();

        ReadyFile::remove_stale(&path, address.ip()).unwrap();
        assert!(path.exists());

        // Not even root can bind a link-local address without its interface.
        ReadyFile::remove_stale(&path, "fe80::1".parse().unwrap()).unwrap();
        assert!(!path.exists());
    }
}
