# promtool test rules deploy/prometheus/rules_test.yml
#
# Checks that the most important alerts fire when they should, and no earlier.
rule_files: [rules.yml]
evaluation_interval: 15s

tests:
  - name: no leader
    interval: 15s
    input_series:
      - {series: 'concordat_leader{cluster="c", node="n1"}', values: '1x4 0x8'}
      - {series: 'concordat_leader{cluster="c", node="n2"}', values: '0x12'}
    alert_rule_test:
      - {eval_time: 1m, alertname: concordat_no_leader}
      - eval_time: 2m
        alertname: concordat_no_leader
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: Cluster c has no leader.
              description: There has been no leader for 15 s. Transactions cannot begin or be decided, and prepared branches hold their locks.
              action: Run 'concordat cluster status' and start any nodes that are down. If all are running, check for a network partition and check their logs for a stalled disk.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#no_leader

  - name: a brief failover does not alert
    interval: 1s
    input_series:
      - {series: 'concordat_leader{cluster="c", node="n1"}', values: '1x60 0x120'}
      - {series: 'concordat_leader{cluster="c", node="n2"}', values: '0x62 1x118'}
    alert_rule_test:
      - {eval_time: 1m15s, alertname: concordat_no_leader}
      - {eval_time: 2m, alertname: concordat_no_leader}

  - name: two of three nodes are down
    interval: 15s
    input_series:
      - {series: 'up{job="concordat-node", cluster="c", node="n1", instance="a"}', values: '1x20'}
      - {series: 'up{job="concordat-node", cluster="c", node="n2", instance="b"}', values: '1x4 0x16'}
      - {series: 'up{job="concordat-node", cluster="c", node="n3", instance="d"}', values: '1x8 0x12'}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: concordat_quorum_lost}
      - eval_time: 3m
        alertname: concordat_quorum_lost
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: Cluster c has lost its quorum.
              description: Only 33.33% of the nodes can be scraped. No new decisions can be made, but existing decisions are safe.
              action: Start the stopped nodes with their original data directories. Do not start a majority with empty directories.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#no_leader
      - eval_time: 2m30s
        alertname: concordat_node_down
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, node: n2, job: concordat-node, instance: b}
            exp_annotations:
              summary: Node n2 of cluster c is down.
              description: Scrapes of b have failed for one minute. A three-node cluster cannot tolerate another failure.
              action: Check the node's log; after a disk failure it names the affected file. Restart the node, or replace it if the disk is lost.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#node_down

  # A pod without an address is no target, so its series end.
  - name: one pod is Pending
    interval: 1m
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0"}', values: '1x130'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1"}', values: '1x130'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2"}', values: '1x5 stale'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-0"}', values: '3x130'}
    promql_expr_test:
      - {eval_time: 6m, expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: []}
      - {eval_time: 8m, expr: *firing, exp_samples: [{labels: '{alertname="concordat_node_down"}', value: 1}]}
      - {eval_time: 2h, expr: *firing, exp_samples: [{labels: '{alertname="concordat_node_down"}', value: 1}]}

  - name: two pods have never been scheduled
    interval: 1m
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0"}', values: '1x10'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-0"}', values: '3x10'}
    promql_expr_test:
      - {eval_time: 5m, expr: *firing, exp_samples: [{labels: '{alertname="concordat_node_down"}', value: 1}, {labels: '{alertname="concordat_quorum_lost"}', value: 1}]}

  - name: all pods are Pending, without kube-state-metrics
    interval: 1m
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0"}', values: '1x5 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1"}', values: '1x5 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2"}', values: '1x5 stale'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-0"}', values: '3x5 stale'}
    promql_expr_test:
      - {eval_time: 7m, expr: *firing, exp_samples: []}
      - {eval_time: 9m, expr: *firing, exp_samples: [{labels: '{alertname="concordat_cluster_missing"}', value: 1}]}
      - {eval_time: 1h, expr: *firing, exp_samples: [{labels: '{alertname="concordat_cluster_missing"}', value: 1}]}
      - {eval_time: 70m, expr: *firing, exp_samples: []}

  - name: all pods are Pending for three hours
    interval: 1m
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0"}', values: '1x5 stale _x173 1x10'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1"}', values: '1x5 stale _x173 1x10'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2"}', values: '1x5 stale _x173 1x10'}
      - {series: 'kube_statefulset_replicas{namespace="shop", statefulset="c"}', values: '3x190'}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing, exp_samples: [{labels: '{alertname="concordat_cluster_missing"}', value: 1}]}
      - {eval_time: 179m, expr: *firing, exp_samples: [{labels: '{alertname="concordat_cluster_missing"}', value: 1}]}
      - {eval_time: 181m, expr: *firing, exp_samples: []}

  - name: all pods are Pending, and so is kube-state-metrics
    interval: 1m
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0"}', values: '1x5 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1"}', values: '1x5 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2"}', values: '1x5 stale'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-0"}', values: '3x5 stale'}
      - {series: 'kube_statefulset_replicas{namespace="shop", statefulset="c"}', values: '3x5 stale'}
      - {series: 'kube_statefulset_replicas{namespace="shop", statefulset="other"}', values: '1x5 stale'}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing, exp_samples: [{labels: '{alertname="concordat_cluster_missing"}', value: 1}]}

  - name: the chart is uninstalled
    interval: 1m
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0"}', values: '1x5 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1"}', values: '1x5 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2"}', values: '1x5 stale'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-0"}', values: '3x5 stale'}
      - {series: 'kube_statefulset_replicas{namespace="shop", statefulset="c"}', values: '3x5 stale'}
      - {series: 'kube_statefulset_replicas{namespace="shop", statefulset="other"}', values: '1x180'}
    promql_expr_test:
      - {eval_time: 3h, expr: 'max_over_time(ALERTS{alertstate="firing"}[3h])'}

  - name: the chart stops its pods for maintenance
    interval: 1m
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0"}', values: '1x5 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1"}', values: '1x5 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2"}', values: '1x5 stale'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-0"}', values: '3x5 stale'}
      - {series: 'kube_statefulset_replicas{namespace="shop", statefulset="c"}', values: '3x5 0x30'}
    promql_expr_test:
      - {eval_time: 30m, expr: 'max_over_time(ALERTS{alertstate="firing"}[30m])'}

  - name: a rolling update gives each pod a new address
    interval: 15s
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2", instance="a"}', values: '1x7 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2", instance="b"}', values: '_x10 0 1x60'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1", instance="c"}', values: '1x15 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1", instance="d"}', values: '_x18 0 1x60'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0", instance="e"}', values: '1x23 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0", instance="f"}', values: '_x26 0 1x60'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-0"}', values: '3x23 stale _x2 3x60'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-1"}', values: '3x15 stale _x2 3x60'}
      - {series: 'kube_statefulset_replicas{namespace="shop", statefulset="c"}', values: '3x80'}
    promql_expr_test:
      - {eval_time: 15m, expr: 'max_over_time(ALERTS{alertstate="firing"}[15m])'}

  - name: all pods restart at once
    interval: 1m
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0"}', values: '1x5 stale 1x10'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1"}', values: '1x5 stale 1x10'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2"}', values: '1x5 stale 1x10'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-0"}', values: '3x5 stale 3x10'}
      - {series: 'kube_statefulset_replicas{namespace="shop", statefulset="c"}', values: '3x20'}
    promql_expr_test:
      - {eval_time: 15m, expr: 'max_over_time(ALERTS{alertstate="firing"}[15m])'}

  - name: a cluster is scaled down from three nodes to one
    interval: 1m
    input_series:
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-0"}', values: '1x30'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-1"}', values: '1x10 stale'}
      - {series: 'up{job="concordat-node", cluster="shop/c", node="c-2"}', values: '1x5 stale'}
      - {series: 'concordat_raft_voters{cluster="shop/c", node="c-0"}', values: '3x4 2x4 1x20'}
      - {series: 'kube_statefulset_replicas{namespace="shop", statefulset="c"}', values: '3x5 2x4 1x20'}
    promql_expr_test:
      - {eval_time: 30m, expr: 'max_over_time(ALERTS{alertstate="firing"}[30m])'}

  # In the next three tests, the leader n1 dies at 2m, and n2 sees the cause again from 4m15s to 5m45s.
  - name: one name keeps failing, across a change of leader
    interval: 15s
    input_series:
      - {series: 'up{cluster="c", job="concordat-node", node="n2"}', values: '1x60'}
      - {series: 'concordat_alerts_complete{cluster="c", node="n1"}', values: '1x7 stale'}
      - {series: 'concordat_alerts_complete{cluster="c", node="n2"}', values: '0x17 1x42'}
      - {series: 'concordat_app_failing{cluster="c", node="n1", caller="client/shop", name="checkout"}', values: '0x1 1x5 stale'}
      - {series: 'concordat_app_failing{cluster="c", node="n2", caller="client/shop", name="checkout"}', values: '_x8 0x8 1x6 0x20'}
      - {series: 'concordat_app_failing{cluster="c", node="n2", caller="client/shop", name="refund"}', values: '_x8 0x28'}
    alert_rule_test:
      - {eval_time: 15s, alertname: concordat_failing_transactions}
      - &failing_transactions
        eval_time: 1m45s
        alertname: concordat_failing_transactions
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, caller: client/shop, name: checkout}
            exp_annotations:
              summary: The transaction "checkout" of client/shop keeps failing in cluster c.
              description: More than a tenth of its transactions have ended in faults for longer than --alert-after. Rollbacks that the application chose do not count.
              action: Run 'concordat tx stats' for the most frequent cause, and its database or service.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#failing_transactions
      - {<<: *failing_transactions, eval_time: 2m}
      - {<<: *failing_transactions, eval_time: 2m15s}
      - {<<: *failing_transactions, eval_time: 4m}
      - {<<: *failing_transactions, eval_time: 5m}
      - {eval_time: 6m, alertname: concordat_failing_transactions}

  - name: one caller has an outage, across a change of leader
    interval: 15s
    input_series:
      - {series: 'up{cluster="c", job="concordat-node", node="n2"}', values: '1x60'}
      - {series: 'concordat_alerts_complete{cluster="c", node="n1"}', values: '1x7 stale'}
      - {series: 'concordat_alerts_complete{cluster="c", node="n2"}', values: '0x17 1x42'}
      - {series: 'concordat_app_outage{cluster="c", node="n1", caller="client/shop"}', values: '0x1 1x5 stale'}
      - {series: 'concordat_app_outage{cluster="c", node="n2", caller="client/shop"}', values: '_x8 0x8 1x6 stale'}
      - {series: 'concordat_app_outage{cluster="c", node="n2", caller="client/other"}', values: '_x8 0x28'}
    alert_rule_test:
      - {eval_time: 15s, alertname: concordat_outage}
      - &outage
        eval_time: 1m45s
        alertname: concordat_outage
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, caller: client/shop}
            exp_annotations:
              summary: Most transactions of client/shop fail in cluster c.
              description: More than half of its transactions have ended in faults for longer than --alert-after. A rollback that it chose, as for a declined payment, is not a fault.
              action: Run 'concordat tx stats' for the names and causes, and 'concordat doctor'.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#outage
      - {<<: *outage, eval_time: 2m}
      - {<<: *outage, eval_time: 2m15s}
      - {<<: *outage, eval_time: 4m}
      - {<<: *outage, eval_time: 5m}
      - {eval_time: 6m, alertname: concordat_outage}

  - name: a participant is unreachable across a change of leader, and another for a moment
    interval: 15s
    input_series:
      - {series: 'up{cluster="c", job="concordat-node", node="n2"}', values: '1x60'}
      - {series: 'concordat_alerts_complete{cluster="c", node="n1"}', values: '1x7 stale'}
      - {series: 'concordat_alerts_complete{cluster="c", node="n2"}', values: '0x17 1x42'}
      - {series: 'concordat_participant_reachable{cluster="c", node="n1", participant="seats"}', values: '1x1 0x5 stale'}
      - {series: 'concordat_participant_reachable{cluster="c", node="n2", participant="seats"}', values: '_x17 0x6 1x20'}
      - {series: 'concordat_participant_reachable{cluster="c", node="n1", participant="miles"}', values: '1x6 0 stale'}
    alert_rule_test:
      - {eval_time: 15s, alertname: concordat_participant_unreachable}
      - &participant_unreachable
        eval_time: 1m45s
        alertname: concordat_participant_unreachable
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, participant: seats}
            exp_annotations:
              summary: Participant seats of cluster c is unreachable.
              description: The leader has been unable to reach it for 30 s. Submitted transactions time out. Interactive ones may still commit, but their branches there stay prepared.
              action: Start the participant or fix the network. Pending decisions are delivered as soon as it responds.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#participant_unreachable
      - {<<: *participant_unreachable, eval_time: 2m}
      - {<<: *participant_unreachable, eval_time: 2m15s}
      - {<<: *participant_unreachable, eval_time: 4m}
      - {<<: *participant_unreachable, eval_time: 5m}
      - {eval_time: 6m, alertname: concordat_participant_unreachable}

  - name: one node is behind
    interval: 1m
    input_series:
      - {series: 'concordat_raft_commit_index{cluster="c", node="n1"}', values: '100000+1000x20'}
      - {series: 'concordat_raft_applied_index{cluster="c", node="n1"}', values: '100000+1000x20'}
      - {series: 'concordat_raft_applied_index{cluster="c", node="n2"}', values: '80000+1000x20'}
    alert_rule_test:
      - {eval_time: 4m, alertname: concordat_node_behind}
      - eval_time: 6m
        alertname: concordat_node_behind
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, node: n2}
            exp_annotations:
              summary: Node n2 of cluster c is behind.
              description: The node is 20000 entries behind, which leaves fewer nodes ready to replace the leader.
              action: Check its log sync latency, CPU and connection to the leader. A node that was down for a long time must receive a snapshot first.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#node_behind

  - name: a heuristic, and an unreachable participant
    interval: 15s
    input_series:
      - {series: 'concordat_heuristic_total{cluster="c", node="n1", participant="seats", settled="COMMITTED"}', values: '0x8 1x40'}
      - {series: 'concordat_participant_reachable{cluster="c", node="n1", participant="seats"}', values: '1x8 0x20'}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: concordat_needs_operator}
      - eval_time: 2m30s
        alertname: concordat_needs_operator
        exp_alerts: &needs_operator
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: Cluster c has transactions that may be applied only in part.
              description: A branch was given up, is missing, or was settled against the decision.
              action: List them with 'concordat tx list --needs-operator', and see the cause with 'concordat tx explain ID'. Repair the data, then run 'concordat tx resolve ID --acknowledge'.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#needs_operator
      - {eval_time: 2m, alertname: concordat_participant_unreachable}
      - eval_time: 4m
        alertname: concordat_participant_unreachable
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, participant: seats}
            exp_annotations:
              summary: Participant seats of cluster c is unreachable.
              description: The leader has been unable to reach it for 30 s. Submitted transactions time out. Interactive ones may still commit, but their branches there stay prepared.
              action: Start the participant or fix the network. Pending decisions are delivered as soon as it responds.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#participant_unreachable

  - name: several signs of one problem page once
    interval: 1m
    input_series:
      - {series: 'concordat_heuristic_total{cluster="c", node="n1", participant="seats", settled="COMMITTED"}', values: '0 1x30'}
      - {series: 'concordat_alerts{cluster="c", node="n1", kind="needs_operator"}', values: '0 1x30'}
      - {series: 'concordat_participant_alerts{cluster="c", participant="seats", kind="lost_decision"}', values: '0 1x30'}
      - {series: 'concordat_alerts{cluster="c", node="n1", kind="lost_decision"}', values: '0x10 1x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: concordat_needs_operator, exp_alerts: *needs_operator}
      - {eval_time: 20m, alertname: concordat_needs_operator, exp_alerts: *needs_operator}
      - eval_time: 5m
        alertname: concordat_lost_decision
        exp_alerts: &lost_decision
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: Cluster c no longer knows the decisions of prepared branches.
              description: They keep their locks until an operator decides them.
              action: Run 'concordat alerts list' for the cause and 'concordat participants prepared --needs-operator' for the branches. Find out whether each has committed, and follow the runbook.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#lost_decision
      - {eval_time: 20m, alertname: concordat_lost_decision, exp_alerts: *lost_decision}

  - name: lost commits, stranded branch and foreign prepared transaction
    interval: 1m
    input_series:
      - {series: 'concordat_alerts{cluster="c", node="n1", kind="lost_commits"}', values: '0x3 1x100'}
      - {series: 'concordat_database_up{cluster="c", participant="bank"}', values: '1x104'}
      - {series: 'concordat_database_prepared_oldest_seconds{cluster="c", participant="bank", whose="ours"}', values: '0+60x104'}
      - {series: 'concordat_database_prepared_oldest_seconds{cluster="c", participant="bank", whose="foreign"}', values: '0+60x104'}
      - {series: 'concordat_database_prepared{cluster="c", participant="bank", whose="ours"}', values: '80x104'}
      - {series: 'concordat_database_prepared{cluster="c", participant="bank", whose="foreign"}', values: '1x104'}
      - {series: 'concordat_database_prepared_capacity{cluster="c", participant="bank"}', values: '100x104'}
      - {series: 'concordat_mysql_stranded_total{cluster="c", participant="ledger"}', values: '0+1x20 20+5x80'}
    alert_rule_test:
      - {eval_time: 90m, alertname: concordat_database_down}
      - {eval_time: 3m, alertname: concordat_lost_commits}
      - eval_time: 6m
        alertname: concordat_lost_commits
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: A database of cluster c has lost committed transactions.
              description: It has failed over or was restored, and lacks commits that other databases have; or the cluster cannot tell.
              action: Run 'concordat alerts list' for the database, and 'concordat participants lost-commits NAME' for the transactions.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#lost_commits
      - {eval_time: 60m, alertname: concordat_stray_prepared}
      - eval_time: 70m
        alertname: concordat_stray_prepared
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, participant: bank, whose: foreign}
            exp_annotations:
              summary: The database of participant bank has an old prepared transaction.
              description: The transaction has another owner (foreign) and is 1h 10m 0s old. It holds locks and, in PostgreSQL, holds back vacuum on every table.
              action: Run 'concordat participants prepared' to see the transaction and the sessions it blocks. Contact its owner; this participant will not settle it.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#stray_prepared
      - eval_time: 5m
        alertname: concordat_prepared_capacity
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, participant: bank}
            exp_annotations:
              summary: The database of participant bank in cluster c is nearing its limit of prepared transactions.
              description: 81 transactions are prepared, over 40 % of max_prepared_transactions. An agent uses at most half; further branches wait and then abort.
              action: Run 'concordat participants prepared' to see who owns them. Raising max_prepared_transactions requires a database restart.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#prepared_capacity
      - {eval_time: 19m, alertname: concordat_branch_stranded}
      - eval_time: 40m
        alertname: concordat_branch_stranded
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, participant: ledger}
            exp_annotations:
              summary: The database of participant ledger in cluster c has a stranded branch.
              description: The branch holds locks but is neither listed as prepared nor committed. This is a rare MariaDB problem; the branch reappears after a restart.
              action: Restart the database. The branch is then settled automatically.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#branch_stranded

  - name: a node's certificate expires in two days; a short-lived one is renewed in time
    interval: 15s
    input_series:
      - {series: 'concordat_certificate_remaining_seconds{cluster="c", node="n1", instance="a"}', values: '172800x20'}
      - {series: 'concordat_alerts{cluster="c", node="n1", instance="a", kind="certificate"}', values: '1x20'}
      - {series: 'concordat_certificate_remaining_seconds{cluster="c", node="n2", instance="b"}', values: '3000x20'}
      - {series: 'concordat_alerts{cluster="c", node="n2", instance="b", kind="certificate"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 2m
        alertname: concordat_certificate_expiring
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, node: n1, instance: a}
            exp_annotations:
              summary: The certificate of a in cluster c is about to expire.
              description: It or its CA expires in 2d 0h 0m 0s. All peers then refuse the process.
              action: Run 'concordat doctor', which says whether to renew the certificate or to replace the CA.
              runbook_url: https://github.com/concordat-tx/concordat/blob/main/docs/operate/runbook.md#certificate

  - name: several agents report one database, and one of them is cut off from it
    interval: 15s
    input_series:
      - series: 'concordat_database_up{cluster="demo", participant="bank", node="n1"}'
        values: '1+0x20'
      - series: 'concordat_database_up{cluster="demo", participant="bank", node="n3"}'
        values: '0+0x20'
      - series: 'concordat_database_prepared{cluster="demo", participant="bank", node="n1", whose="ours"}'
        values: '30+0x20'
      - series: 'concordat_database_prepared{cluster="demo", participant="bank", node="n2", whose="ours"}'
        values: '30+0x20'
      - series: 'concordat_database_prepared_capacity{cluster="demo", participant="bank", node="n1"}'
        values: '100+0x20'
    alert_rule_test:
      - {eval_time: 4m, alertname: concordat_database_down}
      - {eval_time: 4m, alertname: concordat_prepared_capacity}
