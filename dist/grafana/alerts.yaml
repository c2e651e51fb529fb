# Prometheus alerting rules for a mesh; see docs/reference/metrics.md. The scrape job's name must start with wesher.
#
# No summary puts a node's name into a command, because an attacker could choose a name such as $(reboot).
groups:
  - name: wesher
    rules:
      - alert: WesherDown
        expr: up{job=~"wesher.*"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped. Check its log: journalctl -u wesher"
      - alert: WesherMemberFailed
        expr: count by (job, peer) (wesher_peer_state{state=~"failed|left"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} has failed or was shut down. Start it, or remove it from the mesh with: wesher forget NAME"
      - alert: WesherTunnelBroken
        # An idle tunnel has no handshakes either, so only alert while packets are being sent.
        expr: time() - wesher_peer_last_handshake_timestamp_seconds > 300 and rate(wesher_peer_sent_bytes_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sends packets to {{ $labels.peer }}, but gets no reply. On that node, run: wesher status --check"
      - alert: WesherMemberRefused
        expr: sum by (job, instance, part, reason) (wesher_refused_members) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value }} nodes: {{ $labels.reason }}. To list them, run on that node: wesher status"
      - alert: WesherProblem
        expr: wesher_problems > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} problems. On that node, run: wesher status --check"
      - alert: WesherGossipDegraded
        expr: wesher_gossip_health_score >= 4
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has too many unanswered probes. Check it for packet loss or high CPU load"
