# Exits with 0 if the machine has met other nodes, with 1 if it is a mesh on its own, and with 2 if it is new.
wesher_probe: grep -qs '"Name"' /var/lib/wesher/wgoverlay.json

# The machines that have answered that probe, by its exit status.
wesher_members: "{{ wesher_answers | selectattr('rc', 'eq', 0) | map(attribute='item') | list }}"
wesher_lone_nodes: "{{ wesher_answers | selectattr('rc', 'eq', 1) | map(attribute='item') | list }}"
wesher_seen: "{{ wesher_answers | selectattr('rc', 'in', [0, 1, 2]) | map(attribute='item') | list }}"

# Any machine in the inventory could be a member, since --limit or another play may hide it.
wesher_unseen: "{{ groups.all | difference(wesher_seen) }}"

# Any member can supply the token.
wesher_inviter: >-
  {{ (wesher_members + wesher_lone_nodes | intersect([wesher_first]) + wesher_lone_nodes + [wesher_first]) | first }}
