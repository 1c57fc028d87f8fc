//! Observes a program's TCP connections and worker processes through Linux's `/proc`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

/// Counts this host's connections by remote address; `None` without `/proc`. Counts only those of `process` if the
/// agent can see its sockets, as root or as the same user.
pub(super) fn open(process: Option<&str>) -> Option<BTreeMap<SocketAddr, u64>> {
    // systemd's `ProcSubset=pid` hides `/proc/net`, and `ProtectProc` other users' processes.
    let table = |name| fs::read_to_string(format!("/proc/self/net/{name}")).ok();
    let both = || Some(table("tcp")? + &table("tcp6").unwrap_or_default()); // a system may lack IPv6
    // A table is not a snapshot: while other sockets open and close, a read can repeat a row or miss one.
    let tables = both()? + &both()?;
    let own = process.and_then(|name| sockets_of(name).ok()).filter(|own| !own.is_empty());
    Some(read(&tables, own.as_ref()))
}

/// The `/proc` directories of the nginx workers that accept requests.
pub(super) fn nginx_workers() -> Vec<PathBuf> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.map(|process| process.path()).filter(|path| is_nginx_worker(path)).collect()
}

/// A worker that a reload has replaced appends "is shutting down" to its title.
pub(super) fn is_nginx_worker(process: &Path) -> bool {
    let title = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
    title.trim_end_matches(['\0', ' ']) == "nginx: worker process"
}

/// The inode numbers of the sockets of all processes with that name.
fn sockets_of(name: &str) -> io::Result<BTreeSet<String>> {
    let mut sockets = BTreeSet::new();
    for process in fs::read_dir("/proc")?.flatten() {
        let path = process.path();
        if fs::read_to_string(path.join("comm")).is_ok_and(|comm| comm.trim_end() == name) {
            let files = match fs::read_dir(path.join("fd")) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // it has just ended
                files => files?,
            };
            for link in files.flatten().filter_map(|file| fs::read_link(file.path()).ok()) {
                let number = link.to_str().and_then(|link| link.strip_prefix("socket:[")?.strip_suffix(']'));
                sockets.extend(number.map(ToOwned::to_owned));
            }
        }
    }
    Ok(sockets)
}

fn read(tables: &str, own: Option<&BTreeSet<String>>) -> BTreeMap<SocketAddr, u64> {
    let (mut open, mut seen) = (BTreeMap::new(), BTreeSet::new());
    for line in tables.lines() {
        let mut fields = line.split_whitespace().skip(1);
        let (local, Some(remote), Some(state)) = (fields.next(), fields.next(), fields.next()) else {
            continue;
        };
        let is_own = |own: &BTreeSet<String>| fields.nth(5).is_some_and(|number| own.contains(number));
        // ESTABLISHED or SYN_SENT.
        if matches!(state, "01" | "02")
            && own.is_none_or(is_own)
            && let Some(remote) = address(remote)
            && seen.insert((local, remote))
        {
            *open.entry(remote).or_default() += 1;
        }
    }
    open
}

/// Parses hexadecimal 32-bit words in native byte order, followed by the port.
fn address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let word = |at: usize| u32::from_str_radix(words.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip = match words.len() {
        8 => IpAddr::from(word(0)?),
        32 => {
            let mut bytes = [0; 16];
            for (at, chunk) in bytes.chunks_exact_mut(4).enumerate() {
                chunk.copy_from_slice(&word(at * 8)?);
            }
            Ipv6Addr::from(bytes).to_canonical() // dual-stack sockets show IPv4-mapped addresses
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, port)).filter(|address| address.ip() != Ipv4Addr::UNSPECIFIED)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connections_are_counted_by_where_they_lead() {
        for host in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(host) else {
                return crate::skip::skip(&format!("this host cannot bind {host}"));
            };
            let address = listener.local_addr().unwrap();
            let of = |process| open(process).unwrap().get(&address).copied().unwrap_or_default();
            let count = || of(None);
            let streams: Vec<_> = (0..3).map(|_| TcpStream::connect(address).unwrap()).collect();
            let comm = fs::read_to_string("/proc/self/comm").unwrap();
            assert_eq!([count(), of(Some(comm.trim_end())), of(Some("nobody"))], [3; 3], "{host}");
            let table = fs::read_to_string("/proc/self/net/tcp").unwrap();
            assert!(read(&table, Some(&BTreeSet::new())).is_empty(), "other programs' sockets");
            drop(streams);
            assert_eq!(count(), 0, "{host}");
        }
    }

    #[test]
    fn a_repeated_row_counts_once() {
        let table = "0: 0100007F:A411 0100007F:A412 01\n1: 0100007F:A411 0100007F:A412 01";
        assert_eq!(read(table, None).into_values().sum::<u64>(), 1);
    }

    #[test]
    fn a_table_that_is_cut_off_is_read_as_far_as_it_goes() {
        let table = "  sl  local_address rem_address   st\n   0: 0100007F:A411 0100007F:A412 01 0\n   1: 0000000000000000FFFF00000100007F:1 0000000000000000FFFF00000100007F:A412 01";
        assert_eq!(read(table, None), BTreeMap::from([("127.0.0.1:42002".parse().unwrap(), 2)]));
        for end in 0..table.len() {
            read(&table[..end], None);
        }
    }
}
