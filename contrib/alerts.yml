# Rules for Prometheus: put the file under rule_files. Each alert says what has happened and what to do.
# Times and bounds suit the default settings.
groups:
  - name: phalanx
    rules:
      - alert: PhalanxNodeStopped
        expr: phalanx_running == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node_id }} does not take part in its cluster"
          description: >-
            The process answers, but its node has stopped or never started. Its log says why;
            `phalanx doctor --config FILE` lists everything that prevents a start.

      - alert: PhalanxViewsDiffer
        expr: |
          max by (job) (
            sum by (job, instance, node_id) (phalanx_members{status="alive"})
              and on (job, instance, node_id) (phalanx_running == 1)
          ) - min by (job) (
            sum by (job, instance, node_id) (phalanx_members{status="alive"})
              and on (job, instance, node_id) (phalanx_running == 1)
          ) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Nodes do not agree on who is alive: they differ by {{ $value }}"
          description: >-
            The network between some of them is cut, or lets UDP pass one way only. Compare `phalanx members` on a node
            with the most and on one with the fewest; `phalanx explain NODE` says what each last heard. Have
            Prometheus scrape each cluster as a job of its own. Both halves merge by themselves once they hear one another.

      - alert: PhalanxZoneUnreachable
        expr: max by (zone) (phalanx_zone_unreachable) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node in zone {{ $labels.zone }} answers"
          description: >-
            Its nodes are suspected but not declared dead, since more likely the link is down. Check the
            link between the zones, then the zone itself.

      - alert: PhalanxNodeIsolated
        expr: phalanx_isolated == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node_id }} seems to be cut off from most of its cluster"
          description: >-
            It lost most members at once, so its own link is probably down. It keeps their
            state. Check its host's network and firewall; if other nodes say the same, the network between them is cut.

      - alert: PhalanxNodeDied
        expr: max by (zone) (phalanx_members{status="dead"} - phalanx_members{status="dead"} offset 10m) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} node(s) of zone {{ $labels.zone }} died within 10 minutes"
          description: >-
            `phalanx members` names them, `phalanx explain NODE` says which nodes reported them. Start the process again, or
            remove a node that will not come back: `phalanx forget NODE`.

      - alert: PhalanxNodeOverloaded
        expr: phalanx_health_score >= 3 or rate(phalanx_late_wakeups_total[5m]) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} is overloaded"
          description: >-
            It wakes up late or misses answers, and gives others more time for that reason. Look at the host's processors
            and memory, and at what else its program does.

      - alert: PhalanxSuspicionsRefuted
        expr: sum by (node_id) (increase(phalanx_refutations_total[10m])) > 5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} keeps refuting suspicions"
          description: >-
            Packets to or from it are lost, or its host pauses at times. `phalanx explain` on another node shows
            round trip and loss. If the path is just slow, set `profile = "wan"` or a longer ping-timeout-ms on all nodes.

      - alert: PhalanxCertificateEnds
        expr: |
          (phalanx_certificate_expiry_timestamp_seconds - time())
            and (time() > phalanx_certificate_renew_by_timestamp_seconds > 0)
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.node_id }} expires in {{ $value | humanizeDuration }}"
          description: >-
            Peers will then refuse the node. If renewal is automated, it is failing. `phalanx top` at the node has the
            command: `phalanx node renew`, or `phalanx issuer renew` for an issuer. The log says if it is a CA that expires.

      - alert: PhalanxIssuerEnds
        expr: (phalanx_issuer_expiry_timestamp_seconds > 0) - time() < 60 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The issuer at {{ $labels.node_id }} ends in {{ $value | humanizeDuration }}"
          description: >-
            Every certificate that it made ends with it. Run `phalanx issuer renew NAME --out DIR` at the CA, copy the files
            to the issuer, and restart its agent.

      - alert: PhalanxRenewalFails
        expr: increase(phalanx_identity_failed_renewals_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} cannot get or load a new certificate"
          description: >-
            The old one stays in use until it expires. The log says why no issuer renews it, or what is wrong with the files;
            `phalanx inspect FILE` shows what is in them.

      - alert: PhalanxRevocationListStale
        expr: phalanx_revocation_lists_stale > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} uses an outdated revocation list"
          description: >-
            Later revocations are unknown. Publish a new list (`phalanx crl publish`) and give it to one node: it
            reaches all of them.

      - alert: PhalanxConnectionsRefused
        expr: sum by (node_id, reason) (rate(phalanx_net_refused_total[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }}: connections are refused: {{ $labels.reason }}"
          description: >-
            A node of yours with a wrong certificate or clock, or a stranger. The log names the
            address. See that the port is open to the cluster only.

      - alert: PhalanxBadMember
        expr: |
          sum by (node_id) (increase(phalanx_violations_total[10m]) + increase(phalanx_records_forged_total[10m])
            + increase(phalanx_claims_forged_total[10m]) + increase(phalanx_signed_twice_total[10m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node_id }} reports forged or invalid messages from a member"
          description: >-
            The events `record-forged` and `node-conflict` in the log name it. It has a valid certificate: revoke that
            (`phalanx node revoke`, `phalanx crl publish`) and look at the host.

      - alert: PhalanxOrdersRefused
        expr: increase(phalanx_orders_refused_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node_id }} refuses orders that no operator has signed"
          description: >-
            A member sends orders that are unsigned, or whose signer lacks the grant or is revoked. `phalanx roles` at an
            operator lists them, and the members that do not enforce roles. If nobody meant to give them, revoke the
            sender's certificate (`phalanx node revoke`, `phalanx crl publish`) and look at its host.

      - alert: PhalanxIdentityShared
        expr: increase(phalanx_conflicts_total[10m]) > 0 or increase(phalanx_impersonations_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Another process uses the name of {{ $labels.node_id }}"
          description: >-
            Two processes run with one certificate, as after a copied disk image, or somebody writes in its name. Stop one
            and give it a certificate of its own; if you started only one, revoke the certificate.

      - alert: PhalanxChangesSlow
        expr: |
          histogram_quantile(0.99, sum by (node_id, le) (rate(phalanx_dissemination_latency_seconds_bucket[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Changes take {{ $value | humanizeDuration }} to reach {{ $labels.node_id }}"
          description: >-
            Usually they take milliseconds. Compare the clocks of the hosts first: what is measured is the difference of
            two of them. Then look at loss on the network, and at overloaded nodes.

      - alert: PhalanxWritersWait
        expr: phalanx_unspread_bytes > 8 * 1024 * 1024
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} writes faster than the cluster takes it: {{ $value | humanize1024 }}B wait"
          description: >-
            At 16 MiB writes fail with `Overloaded`. Write less, or in batches with `broadcast_many_flushed`, which waits
            for room.

      - alert: PhalanxStoreFillsUp
        expr: phalanx_store_size_bytes / phalanx_store_limit_bytes > 0.75
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The store of {{ $labels.node_id }} is at {{ $value | humanizePercentage }} of its limit"
          description: >-
            At `max-store-mib`, the writes of programs fail; orders and removals still work. `phalanx_stored_bytes` shows which
            type grows. Remove records or give them a time to live, or raise the limit if every node has the memory.

      - alert: PhalanxProviderBehind
        expr: phalanx_provider_pending > 4096
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The provider of {{ $labels.type }} at {{ $labels.node_id }} is {{ $value }} records behind"
          description: >-
            It gets only the newest version of each key until it has caught up. See how long
            phalanx_provider_apply_duration_seconds says that a batch takes it.

      - alert: PhalanxProviderPanics
        expr: increase(phalanx_provider_panics_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The provider of {{ $labels.type }} at {{ $labels.node_id }} panics"
          description: >-
            The log has its message, and names the record if a single one is to blame: that record is quarantined until it is
            written again.

      - alert: PhalanxPoolEmpty
        expr: phalanx_pools_empty > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No backend takes requests in {{ $value }} pool(s) at {{ $labels.node_id }}"
          description: >-
            `phalanx top` names the pools, and `phalanx backends` says why each backend is out.

      - alert: PhalanxPoolAtFloor
        expr: phalanx_backends_held{cause="health"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node_id }} uses {{ $value }} failing backend(s), because too few others remain"
          description: >-
            Either the backends or their checks are broken. `phalanx backends show NAME` has each node's report.

      - alert: PhalanxOrderHeld
        expr: phalanx_backends_held{cause=~"order|removal"} > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} holds {{ $value }} order(s), because a pool is at its floor"
          description: >-
            The backends still get requests. Cancel another order, add a backend, or repeat the order with --below-floor.

      - alert: PhalanxAddressRefused
        expr: phalanx_backends_held{cause="address"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} listed address(es) are outside the backend-networks of {{ $labels.node_id }}"
          description: >-
            `phalanx get backend` shows who wrote each entry. Correct the entry, or widen the networks.

      - alert: PhalanxNodeFrozen
        expr: phalanx_frozen == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} is frozen, and ignores the fleet"
          description: >-
            Drains wait for it. Run `phalanx thaw` there once the fleet can be trusted again.

      - alert: PhalanxStateUnsaved
        expr: phalanx_state_unsaved == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} cannot write its state file"
          description: >-
            Its latest orders are saved only at other nodes. The summary line of `phalanx top` has the cause;
            check the free space and the rights of `state-dir`.

      - alert: PhalanxStoreGrowing
        # A record or a tombstone takes about 100 bytes besides its key and value.
        expr: >-
          predict_linear((phalanx_stored_bytes + 100 * (phalanx_records + phalanx_tombstones))[1h:1m], 86400) > 1e9
          and delta(phalanx_stored_bytes[1h]) > 0.01 * phalanx_stored_bytes
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: "The type {{ $labels.type }} grows, and will take over 1 GB at {{ $labels.node_id }} in a day"
          description: >-
            Every node keeps all of it in memory. If `phalanx_records` grows, give the entries a time to live. If
            `phalanx_tombstones` grows, a program removes many permanent or absent keys.

      - alert: PhalanxPoolDegraded
        expr: 0 < phalanx_pool_backends_ready / phalanx_pool_backends < 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            Only {{ $value | humanizePercentage }} of the backends of pool {{ $labels.pool }} take requests at
            {{ $labels.node_id }}
          description: >-
            The rest carry more than twice their usual load. `phalanx backends` says why each backend is out.

      - alert: PhalanxBackendsDown
        expr: max by (job, state) (phalanx_backends{state=~"down|broken"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} backend(s) are {{ $labels.state }}"
          description: >-
            `phalanx backends` names them, and `phalanx backends show NAME` has each node's report. Repair each, or take it
            out with `phalanx disable NAME`.

      - alert: PhalanxDrainOld
        expr: time() - min by (job, backend) (phalanx_drain_oldest_timestamp_seconds) > 86400
        labels: { severity: warning }
        annotations:
          summary: "The drain of {{ $labels.backend }} was ordered {{ $value | humanizeDuration }} ago"
          description: >-
            It may be forgotten. `phalanx backends` says who ordered it and why, and lists any other drains. End it with
            `phalanx undrain NAME --all`; to keep a backend out for long, run `phalanx disable NAME` first.

      - alert: PhalanxRollStopped
        expr: max by (job, backend) (phalanx_roll_stopped) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A roll has stopped, and left {{ $labels.backend }} drained"
          description: >-
            The pool may run two releases. The roll's output has the cause, and `phalanx backends` names its user. Run the
            roll again, or `phalanx undrain NAME --all` once the backend works.

      - alert: PhalanxDrainUnknown
        expr: max by (job) (sum by (job, instance, node_id) (phalanx_drains{answer=~"unknown|unconfirmed"})) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} backend(s) with a drain may still get requests"
          description: >-
            A balancer refuses the order, cannot be reached or counted, or has lost its agent. Do not stop these backends.
            `phalanx balancers` names the balancer and the cause.

      - alert: PhalanxBalancerUnreachable
        expr: phalanx_balancer_condition{condition="unreachable"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.balancer }} at {{ $labels.node_id }} does not answer its agent"
          description: >-
            It may serve without following the fleet, and drains wait for it. `phalanx balancers` has the cause;
            `phalanx doctor --config FILE` on that host tries its socket or admin port.

      - alert: PhalanxBalancerRefusing
        expr: phalanx_balancer_condition{condition="refusing"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.balancer }} at {{ $labels.node_id }} refuses or undoes orders"
          description: >-
            Drained and disabled backends may still get its requests. `phalanx balancers` has the cause. HAProxy's stats
            socket needs `level admin`.

      - alert: PhalanxBalancerOutdated
        expr: phalanx_balancer_condition{condition="outdated"} == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.balancer }} at {{ $labels.node_id }} has not loaded the fleet's state"
          description: >-
            It serves with an earlier list of backends. `phalanx balancers` has the cause, such as a rejected file or a
            failed reload.

      - alert: PhalanxBalancerStopped
        expr: phalanx_balancer_condition{condition="stopped"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.balancer }} at {{ $labels.node_id }} does not run"
          description: >-
            Start it, or remove it from its agent's configuration.

      - alert: PhalanxBalancerUnattended
        expr: max by (job, agent, balancer) (phalanx_balancer_unattended) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.balancer }} at {{ $labels.agent }} has lost its agent"
          description: >-
            If the balancer still runs, it gets no orders: start the agent. If the host is gone for good, run
            `phalanx forget {{ $labels.agent }}`.

      - alert: PhalanxLimitDeniesMost
        expr: |
          sum by (job, rule) (rate(phalanx_limit_checks_total{outcome="denied"}[5m]))
            / (sum by (job, rule) (rate(phalanx_limit_checks_total[5m])) > 1) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The limit {{ $labels.rule }} denies {{ $value | humanizePercentage }} of its requests"
          description: >-
            Either a client floods, or the rate is too low. `phalanx limits` shows the keys that are denied, and
            `phalanx limits set` changes the rate.

      - alert: PhalanxLimitOverflows
        expr: increase(phalanx_limit_overflows_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} has more rate limit keys than its tables hold"
          description: >-
            Keys are evicted, refused, or kept to this node's share, so limits are less exact. Look for a flood of distinct
            keys, or a rule whose key a client can choose freely.

      - alert: PhalanxLimitsUnmatched
        expr: |
          rate(phalanx_limit_checks_total{outcome="unmatched"}[5m]) > 0
            unless on (job, instance, node_id) rate(phalanx_limit_checks_total{outcome!="unmatched"}[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "No rule matches any rate limit check at {{ $labels.node_id }}"
          description: >-
            Every request passes. Compare the patterns in `phalanx limits` with the keys that the balancer sends.

      # An agent without phalanx_build_info counts as one more version. Programs that embed the library have neither gauge.
      - alert: PhalanxVersionsMixed
        expr: count by (job) (count by (job, version) (phalanx_build_info or on (job, instance) phalanx_frozen)) > 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "The agents have run {{ $value }} different versions for a day"
          description: >-
            An upgrade was not finished. phalanx_build_info has each agent's version.
