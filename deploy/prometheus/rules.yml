# Recording and alerting rules for Concordat. They depend on the labels and job names in prometheus.yml.
# Critical alerts should page an operator; warnings can wait for working hours.
groups:
  - name: concordat-records
    rules:
      - record: concordat:decisions:rate5m
        expr: sum by (cluster, outcome, reason) (rate(concordat_transactions_total[5m]))
      - record: concordat:decision_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(concordat_transaction_duration_seconds_bucket[5m])))
      - record: concordat:log_sync_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (cluster, node, le) (rate(concordat_raft_log_sync_seconds_bucket[5m])))

  # With service discovery, a node can vanish from the targets instead of having up == 0, as a Pending pod does.
  - name: concordat-cluster
    rules:
      # The number of voters or, while no node reports it, of the nodes that were targets within the last hour.
      - record: concordat:nodes_expected
        expr: >-
          max by (cluster) (concordat_raft_voters) > 0
          or count by (cluster) (count by (cluster, node) (max_over_time(up{job="concordat-node"}[1h])))
      # The replicas of each StatefulSet, under the cluster name that the chart gives it, and 0 after its deletion. It is
      # empty without kube-state-metrics.
      - record: concordat:pods_wanted
        expr: >-
          max by (cluster) (label_join(kube_statefulset_replicas, "cluster", "/", "namespace", "statefulset"))
          or 0 * max by (cluster) (label_join(max_over_time(kube_statefulset_replicas[2h]), "cluster", "/", "namespace", "statefulset"))
          and on () kube_statefulset_replicas
      - alert: concordat_cluster_missing
        expr: >-
          (concordat:nodes_expected
          or max by (cluster) (ALERTS{alertname="concordat_cluster_missing", alertstate="firing"}) and on (cluster) concordat:pods_wanted)
          unless on (cluster) up{job="concordat-node"}
          unless on (cluster) concordat:pods_wanted == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: All nodes of cluster {{ $labels.cluster }} have vanished.
          description: None of its nodes has been a target of Prometheus for two minutes, as when all pods are Pending. If no node runs, prepared branches hold their locks.
          action: Find out why the nodes do not run, on Kubernetes with 'kubectl describe pod'. Keep their volumes.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#cluster_missing
      - alert: concordat_no_leader
        expr: sum by (cluster) (concordat_leader) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has no leader.
          description: There has been no leader for 15 s. Transactions cannot begin or be decided, and prepared branches hold their locks.
          action: Run 'concordat cluster status' and start any nodes that are down. If all are running, check for a network partition and check their logs for a stalled disk.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#no_leader
      - alert: concordat_quorum_lost
        expr: sum by (cluster) (up{job="concordat-node"}) / concordat:nodes_expected <= 0.5
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has lost its quorum.
          description: Only {{ $value | humanizePercentage }} of the nodes can be scraped. No new decisions can be made, but existing decisions are safe.
          action: Start the stopped nodes with their original data directories. Do not start a majority with empty directories.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#no_leader
      - alert: concordat_node_down
        expr: up{job="concordat-node"} == 0 or count by (cluster) (up{job="concordat-node"}) < concordat:nodes_expected
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ with $labels.node }}Node {{ . }}{{ else }}A node{{ end }} of cluster {{ $labels.cluster }} is down.'
          description: '{{ with $labels.instance }}Scrapes of {{ . }} have failed{{ else }}The cluster has had more members than targets, as when a pod is Pending,{{ end }} for one minute. A three-node cluster cannot tolerate another failure.'
          action: Check the node's log; after a disk failure it names the affected file. Restart the node, or replace it if the disk is lost.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#node_down
      - alert: concordat_node_waiting
        expr: concordat_raft_term == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} of cluster {{ $labels.cluster }} runs, but has no data.
          description: The node has waited with an empty data directory for five minutes, so it does not count for the quorum.
          action: Read what it waits for in its log or at /readyz. Run 'concordat cluster bootstrap' only if the cluster has never existed.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#node_waiting
      - alert: concordat_leader_changes
        expr: max by (cluster) (increase(concordat_leader_changes_total[15m])) > 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The leader of cluster {{ $labels.cluster }} changes often.
          description: The leader changed {{ $value | printf "%.0f" }} times in 15 minutes. Clients wait during each election.
          action: Check log sync latency and CPU on each node. Put the Raft log on a dedicated disk, and use --wan if the nodes are far apart.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#leader_changes
      - alert: concordat_node_behind
        expr: max by (cluster) (concordat_raft_commit_index) - on (cluster) group_right () concordat_raft_applied_index > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} of cluster {{ $labels.cluster }} is behind.
          description: The node is {{ $value | printf "%.0f" }} entries behind, which leaves fewer nodes ready to replace the leader.
          action: Check its log sync latency, CPU and connection to the leader. A node that was down for a long time must receive a snapshot first.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#node_behind
      - alert: concordat_slow_log
        expr: concordat:log_sync_seconds:p99_5m > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} of cluster {{ $labels.cluster }} syncs its log slowly.
          description: The p99 sync latency is {{ $value | humanizeDuration }}. Slow syncs delay transactions.
          action: Check for other processes that write to this disk. The Raft log needs syncs that take a few milliseconds.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#slow_log
      - alert: concordat_disk_near_reserve
        expr: concordat_disk_free_ratio < 2 * concordat_disk_reserve_ratio
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} of cluster {{ $labels.cluster }} is low on disk space.
          description: Only {{ $value | humanizePercentage }} of the disk is free, less than twice the reserve.
          action: Free up space or enlarge the disk before it reaches the reserve.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#disk_reserve
      - alert: concordat_disk_reserve
        expr: concordat_disk_free_ratio and on (cluster, node) concordat_alerts{kind="disk_reserve"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Free disk space on node {{ $labels.node }} of cluster {{ $labels.cluster }} is below the reserve.
          description: Only {{ $value | humanizePercentage }} of the disk is free. As leader, this node finishes running transactions but rejects new ones.
          action: Free up space or enlarge the disk. The node detects this within a second.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#disk_reserve
      - alert: concordat_agent
        expr: max by (cluster, node) (concordat_alerts{kind="agent"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} of cluster {{ $labels.cluster }} cannot serve a database of its list.
          description: The database stays usable while another node serves it.
          action: Run 'concordat doctor' for the cause.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#agent
      - alert: concordat_stranger
        expr: max by (cluster, node) (concordat_alerts{kind="stranger"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} of cluster {{ $labels.cluster }} has refused another node, or was refused.
          description: A removed node, a restored copy or another cluster uses the same addresses.
          action: Run 'concordat alerts list' for the address and the reason.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#stranger
      # The second condition spares short-lived certificates that are renewed in time.
      - alert: concordat_certificate_expiring
        expr: |
          concordat_certificate_remaining_seconds < 7 * 86400
            and on (cluster, instance) (concordat_alerts{kind="certificate"} > 0 or concordat_participant_alerts{kind="certificate"} > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The certificate of {{ $labels.instance }} in cluster {{ $labels.cluster }} is about to expire.
          description: It or its CA expires in {{ $value | humanizeDuration }}. All peers then refuse the process.
          action: Run 'concordat doctor', which says whether to renew the certificate or to replace the CA.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#certificate
      - alert: concordat_certificate
        expr: max by (cluster, instance) (concordat_alerts{kind="certificate"} > 0 or concordat_participant_alerts{kind="certificate"} > 0)
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The process at {{ $labels.instance }} in cluster {{ $labels.cluster }} needs new credentials.
          description: Its certificate expires soon, or its files cannot be reloaded.
          action: Run 'concordat alerts list' for the cause and the recommended action.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#certificate

  # These rules read what only the leader knows, and a new leader needs time to see it again. So an alert that is firing
  # keeps firing until the leader's alerts are complete. They share a group with that record, so that it is never outdated.
  - name: concordat-leader
    rules:
      - record: concordat:alerts_incomplete
        expr: count by (cluster) (up{job="concordat-node"}) unless on (cluster) concordat_alerts_complete == 1
      - alert: concordat_impaired
        expr: >-
          max by (cluster) (concordat_alerts{kind="impaired"}) > 0
          or max by (cluster) (ALERTS{alertname="concordat_impaired", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} is impaired.
          description: A node is slow, stuck or unreachable, so the cluster may not survive the failure of another.
          action: Run 'concordat doctor' for the node and the reason.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#impaired
      - alert: concordat_join
        expr: >-
          max by (cluster) (concordat_alerts{kind="join"}) > 0
          or max by (cluster) (ALERTS{alertname="concordat_join", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: A node does not complete its join to cluster {{ $labels.cluster }}.
          description: A new node has not caught up, or has not removed the node that it replaces.
          action: Read the reason in the log of the new node.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#join
      - alert: concordat_stale_endpoint
        expr: >-
          max by (cluster) (concordat_alerts{kind="stale_endpoint"}) > 0
          or max by (cluster) (ALERTS{alertname="concordat_stale_endpoint", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} skips an address of a participant.
          description: Another process answers at that address.
          action: Run 'concordat alerts list' for the participant, and register its current addresses.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#stale_endpoint
      - alert: concordat_history_lost
        expr: >-
          max by (cluster) (concordat_alerts{kind="history_lost"}) > 0
          or max by (cluster) (ALERTS{alertname="concordat_history_lost", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} lacks transactions that a participant has seen.
          description: The nodes may have been restored from older data.
          action: Run 'concordat alerts list' for the participant, and follow the runbook.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#history_lost
      - alert: concordat_quarantined
        expr: >-
          max by (cluster) (concordat_alerts{kind="quarantined"}) > 0
          or max by (cluster) (ALERTS{alertname="concordat_quarantined", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} refuses the transactions of a participant.
          description: The participant has reported lost history for a second time.
          action: Run 'concordat alerts list' for the participant, and follow the runbook.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#quarantined
      - alert: concordat_lost_decision
        expr: >-
          max by (cluster) (concordat_alerts{kind="lost_decision"} > 0 or concordat_participant_alerts{kind="lost_decision"} > 0)
          or max by (cluster) (ALERTS{alertname="concordat_lost_decision", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} no longer knows the decisions of prepared branches.
          description: They keep their locks until an operator decides them.
          action: Run 'concordat alerts list' for the cause and 'concordat participants prepared --needs-operator' for the branches. Find out whether each has committed, and follow the runbook.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#lost_decision
      - alert: concordat_split
        expr: >-
          max by (cluster) (concordat_alerts{kind="split"}) > 0
          or max by (cluster) (ALERTS{alertname="concordat_split", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has transactions that are applied only in part.
          description: A database has committed a branch that had to roll back.
          action: Run 'concordat alerts list' for the transactions, repair the data, then run 'concordat tx resolve ID --acknowledge'.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#split
      - alert: concordat_lost_commits
        expr: >-
          max by (cluster) (concordat_alerts{kind="lost_commits"}) > 0
          or max by (cluster) (ALERTS{alertname="concordat_lost_commits", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: A database of cluster {{ $labels.cluster }} has lost committed transactions.
          description: It has failed over or was restored, and lacks commits that other databases have; or the cluster cannot tell.
          action: Run 'concordat alerts list' for the database, and 'concordat participants lost-commits NAME' for the transactions.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#lost_commits
      - alert: concordat_ambiguous_primary
        expr: >-
          max by (cluster) (concordat_alerts{kind="ambiguous_primary"}) > 0
          or max by (cluster) (ALERTS{alertname="concordat_ambiguous_primary", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} cannot tell which server of a database is the primary.
          description: The agents reach several writable servers, or a restored dump.
          action: Run 'concordat alerts list' for the servers. Stop the wrong one, or choose with 'concordat participants accept NAME --instance INSTANCE'.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#ambiguous_primary
      - alert: concordat_preparing
        expr: >-
          max by (cluster) (concordat_alerts{kind="preparing"}) > 0
          or max by (cluster) (ALERTS{alertname="concordat_preparing", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has a stuck undecided transaction.
          description: The leader did not decide it within --alert-after. The Raft log may not be accepting entries.
          action: Check the leader's log and the log sync latency. Use 'concordat tx abort ID' to abort a transaction that is waiting for votes.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#preparing
      # The counter also shows a branch that was settled by hand in an attempt that has restarted, which no record keeps.
      - alert: concordat_needs_operator
        expr: >-
          max by (cluster) (concordat_alerts{kind="needs_operator"}) > 0 or sum by (cluster) (increase(concordat_heuristic_total[10m])) > 0
          or max by (cluster) (ALERTS{alertname="concordat_needs_operator", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has transactions that may be applied only in part.
          description: A branch was given up, is missing, or was settled against the decision.
          action: List them with 'concordat tx list --needs-operator', and see the cause with 'concordat tx explain ID'. Repair the data, then run 'concordat tx resolve ID --acknowledge'.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#needs_operator
      # The leader names at most five.
      - alert: concordat_failing_transactions
        expr: >-
          max by (cluster, caller, name) (concordat_app_failing) > 0
          or max by (cluster, caller, name) (ALERTS{alertname="concordat_failing_transactions", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        labels: {severity: warning}
        annotations:
          summary: The transaction "{{ $labels.name }}" of {{ $labels.caller }} keeps failing in cluster {{ $labels.cluster }}.
          description: More than a tenth of its transactions have ended in faults for longer than --alert-after. Rollbacks that the application chose do not count.
          action: Run 'concordat tx stats' for the most frequent cause, and its database or service.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#failing_transactions
      - alert: concordat_outage
        expr: >-
          max by (cluster, caller, participant) (concordat_app_outage) > 0
          or max by (cluster, caller, participant) (ALERTS{alertname="concordat_outage", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        labels: {severity: critical}
        annotations:
          summary: Most transactions of {{ $labels.caller }}{{ with $labels.participant }} at {{ . }}{{ end }} fail in cluster {{ $labels.cluster }}.
          description: More than half of its transactions have ended in faults for longer than --alert-after. A rollback that it chose, as for a declined payment, is not a fault.
          action: Run 'concordat tx stats' for the names and causes, and 'concordat doctor'.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#outage
      - alert: concordat_id_protection_short
        expr: >-
          max by (cluster) (concordat_id_protection_shortened_seconds) > 0
          or max by (cluster) (ALERTS{alertname="concordat_id_protection_short", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} forgets transaction ids before --retention expires.
          description: Ids are forgotten early because there are too many. A retry with a forgotten id runs the transaction again.
          action: Raise --retention-outcomes on every node. Each id takes 38 bytes of memory.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#id_protection_short
      - alert: concordat_participant_unreachable
        expr: >-
          min by (cluster, participant) (concordat_participant_reachable) == 0
          or max by (cluster, participant) (ALERTS{alertname="concordat_participant_unreachable", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Participant {{ $labels.participant }} of cluster {{ $labels.cluster }} is unreachable.
          description: The leader has been unable to reach it for 30 s. Submitted transactions time out. Interactive ones may still commit, but their branches there stay prepared.
          action: Start the participant or fix the network. Pending decisions are delivered as soon as it responds.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#participant_unreachable
      - alert: concordat_undelivered
        expr: >-
          max by (cluster, participant) (concordat_participant_undelivered) > 0 and on (cluster) concordat_alerts{kind="undelivered"} > 0
          or max by (cluster, participant) (ALERTS{alertname="concordat_undelivered", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Participant {{ $labels.participant }} of cluster {{ $labels.cluster }} has undelivered branches.
          description: Branches are waiting for it. At --max-undelivered (default 2,000), its new transactions are rejected.
          action: Start the participant. If it is permanently lost, run 'concordat tx resolve ID --give-up NAME' and repair the data manually.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#undelivered
      - alert: concordat_undelivered_many
        expr: >-
          max by (cluster, participant) (concordat_participant_undelivered) > 1000
          or max by (cluster, participant) (ALERTS{alertname="concordat_undelivered_many", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Participant {{ $labels.participant }} of cluster {{ $labels.cluster }} is nearing the limit of undelivered branches.
          description: 'Over 1,000 branches are waiting for it. At --max-undelivered (default 2,000), its new transactions are rejected.'
          action: Start the participant now.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#undelivered
      - alert: concordat_database_down
        # An agent that cannot open its database exports no metrics, so the leader's alert counts too.
        expr: >-
          max by (cluster, participant) (concordat_database_up) == 0
          or (min by (cluster, participant) (concordat_participant_reachable) == 0 and on (cluster) concordat_alerts{kind="database_down"} > 0)
          or on (cluster) max by (cluster) (concordat_alerts{kind="database_down"}) > 0
          or max by (cluster, participant) (ALERTS{alertname="concordat_database_down", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The database of participant {{ $labels.participant }} in cluster {{ $labels.cluster }} is unreachable.
          description: No agent has been able to query it for 30 s. Its prepared branches keep their locks.
          action: Run 'concordat alerts list' for the cause. Once that is fixed, the prepared branches are settled automatically.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#database_down

  - name: concordat-transactions
    rules:
      - alert: concordat_slow_decisions
        expr: concordat:decision_seconds:p99_5m > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Decisions of cluster {{ $labels.cluster }} are slow.
          description: The p99 latency from Submit to the decision is {{ $value | humanizeDuration }}.
          action: Compare the phases on the dashboard. A slow decide phase points to the Raft log; a slow prepare phase points to a participant or its locks.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#slow_decisions
      - alert: concordat_rejecting
        expr: sum by (cluster, reason) (rate(concordat_admission_rejected_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} is rejecting transactions ({{ $labels.reason }}).
          description: Admission control rejects {{ $value | printf "%.1f" }} Submits per second.
          action: If the reason is load, reduce the request rate or find the slow phase. If it is participant, start the participant that is down. If it is disk, free up space on the leader.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#rejecting

  - name: concordat-participants
    rules:
      - alert: concordat_participant_down
        expr: up{job="concordat-participant"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Participant {{ $labels.participant }} of cluster {{ $labels.cluster }} is down.
          description: Scrapes of {{ $labels.instance }} have failed for one minute.
          action: Check its log and restart it with the same data. It recovers its prepared branches automatically.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#participant_unreachable
      - alert: concordat_in_doubt
        expr: max by (cluster, participant) (concordat_participant_alerts{kind="in_doubt"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Participant {{ $labels.participant }} of cluster {{ $labels.cluster }} gets no decision for prepared branches.
          description: They keep their locks until it does.
          action: Check that the cluster has a leader, and that the participant can reach the nodes.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#in_doubt
      - alert: concordat_settle
        expr: max by (cluster, participant) (concordat_participant_alerts{kind="settle"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Participant {{ $labels.participant }} of cluster {{ $labels.cluster }} cannot commit or roll back branches.
          description: It knows their decisions, and keeps retrying. Meanwhile they keep their locks.
          action: Run 'concordat alerts list' for the error, and fix its cause.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#settle
      - alert: concordat_blocked
        expr: max by (cluster, participant) (concordat_participant_alerts{kind="blocked"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: A statement blocks the agent of {{ $labels.participant }} in cluster {{ $labels.cluster }}.
          description: It locks one of the agent's tables while it waits for a prepared branch.
          action: Run 'concordat alerts list' for the session and the SQL that cancels its statement.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#blocked
      - alert: concordat_unsupported_server
        expr: max by (cluster, participant) (concordat_participant_alerts{kind="unsupported_server"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The database server of {{ $labels.participant }} in cluster {{ $labels.cluster }} is unsupported.
          description: Its version or configuration could lose committed writes, so new branches are refused. Prepared branches are still settled.
          action: Run 'concordat doctor', which says how to correct the server.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#unsupported_server
      - alert: concordat_unsafe_database
        expr: max by (cluster, participant) (concordat_participant_alerts{kind="unsafe_database"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Transactions can silently lose their atomicity in the database of {{ $labels.participant }} in cluster {{ $labels.cluster }}.
          description: A migration or a changed setting has added a hazard that no administrator has accepted. Transactions continue.
          action: Run 'concordat alerts list' for the objects, and 'concordat database check' for the remedies.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#unsafe_database
      - alert: concordat_nodes
        expr: max by (cluster, participant) (concordat_participant_alerts{kind="nodes"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Participant {{ $labels.participant }} of cluster {{ $labels.cluster }} reaches no node.
          description: It refuses all transactions.
          action: Restart it with the addresses from 'concordat cluster status' in --nodes, or check the firewall.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#nodes

  - name: concordat-databases
    rules:
      # A prepared transaction holds its locks and, in PostgreSQL, stops vacuum from removing newer dead rows.
      - alert: concordat_stray_prepared
        expr: max by (cluster, participant, whose) (concordat_database_prepared_oldest_seconds{whose!="ours"}) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The database of participant {{ $labels.participant }} has an old prepared transaction.
          description: The transaction has another owner ({{ $labels.whose }}) and is {{ $value | humanizeDuration }} old. It holds locks and, in PostgreSQL, holds back vacuum on every table.
          action: Run 'concordat participants prepared' to see the transaction and the sessions it blocks. Contact its owner; this participant will not settle it.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#stray_prepared
      - alert: concordat_prepared_capacity
        expr: max by (cluster, participant) (sum without (whose) (concordat_database_prepared)) > on (cluster, participant) 0.4 * max by (cluster, participant) (concordat_database_prepared_capacity)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The database of participant {{ $labels.participant }} in cluster {{ $labels.cluster }} is nearing its limit of prepared transactions.
          description: '{{ $value }} transactions are prepared, over 40 % of max_prepared_transactions. An agent uses at most half; further branches wait and then abort.'
          action: Run 'concordat participants prepared' to see who owns them. Raising max_prepared_transactions requires a database restart.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#prepared_capacity
      - alert: concordat_branch_stranded
        expr: sum by (cluster, participant) (increase(concordat_mysql_stranded_total[10m])) > 10
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The database of participant {{ $labels.participant }} in cluster {{ $labels.cluster }} has a stranded branch.
          description: The branch holds locks but is neither listed as prepared nor committed. This is a rare MariaDB problem; the branch reappears after a restart.
          action: Restart the database. The branch is then settled automatically.
          runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#branch_stranded
