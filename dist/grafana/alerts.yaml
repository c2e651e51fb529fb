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
          summary: "{{ $labels.instance }} sends no metrics. Look at its log: journalctl -u wesher"
      - alert: WesherMemberFailed
        expr: count by (job, peer) (wesher_peer_state{state="failed"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The member {{ $labels.peer }} has failed. Start it, or take it out of the mesh with: wesher forget NAME"
      - alert: WesherTunnelBroken
        # An idle tunnel has no handshakes either. So this counts only if packets are sent.
        expr: time() - wesher_peer_last_handshake_timestamp_seconds > 300 and rate(wesher_peer_sent_bytes_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sends packets to {{ $labels.peer }}, but gets no answer through the tunnel. Run there: wesher status --check"
      - alert: WesherMemberRefused
        expr: sum by (job, instance, part, reason) (wesher_refused_members) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value }} members: {{ $labels.reason }}. Their names are there in: wesher status"
      - alert: WesherProblem
        expr: wesher_problems > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} problems. Run there: wesher status --check"
      - alert: WesherGossipDegraded
        expr: wesher_gossip_health_score >= 4
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gets too few answers from the members. Look for lost packets or a busy processor there"
