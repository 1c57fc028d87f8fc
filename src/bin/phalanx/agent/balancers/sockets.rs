//! Reads the TCP connections of processes from Linux's `/proc`.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs,
    io::{self, Read as _},
    net::{IpAddr, SocketAddr},
    path::Path,
};

use super::{address_ledger::UpstreamConnection, process::HostProcess};

/// The kernel returns complete rows until its page of at least 4 kB is full, so a shorter read has
/// reached the end of a table.
const FULL_READ_MIN: usize = 3_500;
const READ_BUFFER_LEN: usize = 128 * 1_024;
/// A table is not a snapshot: while other sockets open and close, a read can repeat a row or miss
/// one. So each table is read more than once.
const READS_PER_TABLE: usize = 2;
/// The hexadecimal digits of a 32-bit word.
const WORD_DIGITS: usize = 8;

/// The connections of these processes. Fails unless the agent runs as root or as their user.
pub(super) fn owned_connections(
    processes: &[HostProcess],
) -> io::Result<BTreeSet<UpstreamConnection>> {
    let mut open = read_tables(processes)?;

    let mut socket_inodes = BTreeSet::new();
    for process in processes {
        socket_inodes.extend(inodes(*process)?);
    }

    open.retain(|upstream| socket_inodes.contains(&upstream.id));
    Ok(open)
}

/// All connections in the network namespaces of these processes, or else in the agent's. The
/// agent's own are left out, because its checks must not block a drain.
pub(super) fn namespace_connections(
    processes: &[HostProcess],
) -> io::Result<BTreeSet<UpstreamConnection>> {
    let agent_process = HostProcess::from_id(std::process::id()).ok_or(io::ErrorKind::NotFound)?;
    let mut open = if processes.is_empty() {
        read_tables(&[agent_process])?
    } else {
        read_tables(processes)?
    };

    let agent_inodes = inodes(agent_process)?;
    open.retain(|upstream| !agent_inodes.contains(&upstream.id));
    Ok(open)
}

/// Reads the tables of the network namespaces of these processes.
fn read_tables(processes: &[HostProcess]) -> io::Result<BTreeSet<UpstreamConnection>> {
    let mut open = BTreeSet::new();
    let mut read_namespaces = BTreeSet::new();

    for process in processes {
        let namespace = fs::read_link(process.path("ns/net")).ok();
        if read_namespaces.contains(&namespace) {
            continue;
        }

        match read_namespace(*process, &mut open) {
            Ok(()) => {
                read_namespaces.insert(namespace);
            }
            // Workers come and go. One that has ended has no command line, and no connections.
            Err(_) if process.arguments().is_empty() => {}
            Err(error) => return Err(error),
        }
    }

    Ok(open)
}

fn read_namespace(process: HostProcess, open: &mut BTreeSet<UpstreamConnection>) -> io::Result<()> {
    for _ in 0..READS_PER_TABLE {
        // A system without IPv6 has no such table. It is read first: if it is missing because the
        // process has ended, the read of the IPv4 table fails too.
        let ipv6_rows = match read_rows(&process.path("net/tcp6")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            result => result?,
        };
        open.extend(ipv6_rows.lines().filter_map(parse_row));

        let ipv4_rows = read_rows(&process.path("net/tcp"))?;
        open.extend(ipv4_rows.lines().filter_map(parse_row));
    }
    Ok(())
}

/// Parses a row, if a process has that connection open.
fn parse_row(line: &str) -> Option<UpstreamConnection> {
    let mut fields = line.split_ascii_whitespace();
    // The row's number and its local address come first.
    let remote = fields.nth(2)?;
    let state = fields.next()?;

    // ESTABLISHED, SYN_SENT, and half closed: FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT. Most rows of a
    // balancer are none of them.
    if !matches!(state, "01" | "02" | "04" | "05" | "08") {
        return None;
    }

    // Five columns of queue lengths, timers and the owner precede the inode.
    let inode_field = fields.nth(5)?;
    let inode = inode_field.parse().ok()?;
    if inode == 0 {
        return None; // the socket is closed
    }

    let remote = parse_address(remote)?;
    Some(UpstreamConnection { remote, id: inode })
}

/// Reads a table up to the first short read.
///
/// At a read after the end, the kernel walks the table again and returns as many rows as it has
/// gained meanwhile. On a host whose connections in `TIME_WAIT` were growing, the end of the file
/// came only after 50 s.
fn read_rows(path: &Path) -> io::Result<String> {
    let mut file = fs::File::open(path)?;
    let mut buffer = vec![0; READ_BUFFER_LEN];
    let mut text = Vec::new();

    loop {
        let length = file.read(&mut buffer)?;
        text.extend_from_slice(&buffer[..length]);
        if length < FULL_READ_MIN {
            return String::from_utf8(text).map_err(io::Error::other);
        }
    }
}

/// The inode numbers of a process's sockets.
fn inodes(process: HostProcess) -> io::Result<BTreeSet<u64>> {
    let inodes = descriptors(process)?
        .iter()
        .filter_map(|(_, link)| socket_inode(link))
        .collect();
    Ok(inodes)
}

/// Parses the kernel's name for an open file, if that is a socket.
fn socket_inode(link: &str) -> Option<u64> {
    let number = link.strip_prefix("socket:[")?.strip_suffix(']')?;
    number.parse().ok()
}

/// The numbers of a process's open files, each with the kernel's name for it. Only root and its
/// user can read them.
pub(super) fn descriptors(process: HostProcess) -> io::Result<Vec<(OsString, String)>> {
    let mut entries = Vec::new();
    let files = match fs::read_dir(process.path("fd")) {
        // The process has just ended.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(entries),
        files => files?,
    };

    for file in files.flatten() {
        match fs::read_link(file.path()) {
            Ok(link) => entries.push((file.file_name(), link.to_string_lossy().into())),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            Err(_) => {} // the file has just been closed
        }
    }

    Ok(entries)
}

/// Parses hexadecimal 32-bit words in native byte order, followed by the port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;

    let mut bytes = Vec::new();
    for offset in (0..words.len()).step_by(WORD_DIGITS) {
        let digits = words.get(offset..offset + WORD_DIGITS)?;
        let word = u32::from_str_radix(digits, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    let ip = if let Ok(ipv6) = <[u8; 16]>::try_from(bytes.as_slice()) {
        // Dual-stack sockets show IPv4-mapped addresses.
        IpAddr::from(ipv6).to_canonical()
    } else {
        let ipv4 = <[u8; 4]>::try_from(bytes).ok()?;
        IpAddr::from(ipv4)
    };
    Some(SocketAddr::new(ip, port))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    fn count(address: SocketAddr) -> usize {
        let process = HostProcess::from_id(std::process::id()).unwrap();
        let open = owned_connections(&[process]).unwrap();

        open.iter()
            .filter(|upstream| upstream.remote == address)
            .count()
    }

    #[test]
    fn a_connection_counts_until_its_process_has_closed_both_directions() {
        for host in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(host) else {
                return crate::skip::skip(&format!("this host cannot bind {host}"));
            };
            let address = listener.local_addr().unwrap();
            let streams: Vec<_> = (0..3)
                .map(|_| TcpStream::connect(address).unwrap())
                .collect();

            // The server closes the first connection, and the client half closes the second.
            drop(listener.accept().unwrap());
            streams[1].shutdown(Shutdown::Write).unwrap();
            assert_eq!(count(address), 3, "{host}");

            drop(streams);
            assert_eq!(count(address), 0, "{host}");
        }
    }

    #[test]
    fn a_table_of_many_pages_is_read_to_its_end() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();

        let mut connections = Vec::new();
        for _ in 0..100 {
            let client = TcpStream::connect(address);
            let server = listener.accept();
            connections.push((client, server));
        }

        assert_eq!(count(address), 100);
    }

    #[test]
    fn a_process_that_has_ended_is_skipped() {
        let mut child = std::process::Command::new("cat")
            .stdin(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let ended = HostProcess::from_id(child.id()).unwrap();
        child.wait().unwrap();

        assert_eq!(owned_connections(&[ended]).unwrap(), BTreeSet::new());
    }

    #[test]
    fn a_repeated_row_counts_once_and_a_truncated_row_is_skipped() {
        let text = "0: 0100007F:A411 0100007F:A412 01 0:0 0:0 0 0 0 7\n\
            1: 0000000000000000FFFF00000100007F:A411 0000000000000000FFFF00000100007F:A412 01 0:0 0:0 0 0 0 7";

        let truncated_rows = (0..=text.len()).flat_map(|end| text[..end].lines());
        let open: BTreeSet<_> = truncated_rows.filter_map(parse_row).collect();

        let expected = UpstreamConnection {
            remote: "127.0.0.1:42002".parse().unwrap(),
            id: 7,
        };
        assert_eq!(open, [expected].into());
    }
}
