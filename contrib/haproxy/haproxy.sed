# Adds the three lines of docs/haproxy.md to haproxy.cfg. It is safe to run twice.
/# for phalanx$/d
/^global/a\    stats socket /run/haproxy/phalanx.sock mode 660 group phalanx level admin # for phalanx
/^global/a\    server-state-file /var/lib/phalanx/haproxy.state # for phalanx
/^defaults/a\    load-server-state-from-file global # for phalanx
