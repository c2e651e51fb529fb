# Install or upgrade wesher, and make each machine a member of one mesh. See docs/guides/fleets.md.
- name: Find the mesh
  check_mode: false
  block:
    - name: Look for a member
      ansible.builtin.command: "{{ wesher_probe }}"
      loop: ["{{ inventory_hostname }}"] # so that the result has the same form as the next task's
      register: wesher_here
      changed_when: false
      failed_when: false

    - name: Look for a member outside this batch or --limit
      ansible.builtin.command: "{{ wesher_probe }}"
      loop: "{{ (ansible_play_hosts + [wesher_first]) | unique | reject('in', ansible_play_batch) | list }}"
      delegate_to: "{{ item }}"
      run_once: true
      register: wesher_elsewhere
      changed_when: false
      failed_when: false
      ignore_unreachable: true
      when: 0 not in ansible_play_batch | map('extract', hostvars) | map(attribute='wesher_here.results.0.rc')

    - name: Collect the answers # only a result with `cmd` comes from the probe itself
      ansible.builtin.set_fact:
        wesher_answers: >-
          {{ ((ansible_play_batch | map('extract', hostvars, 'wesher_here') | list) + [wesher_elsewhere])
             | map(attribute='results', default=[]) | flatten | selectattr('cmd', 'defined') | list }}
      run_once: true

- name: Refuse to start what may be a second mesh
  ansible.builtin.fail:
    msg: >-
      Nothing was changed, because this run found no mesh, and has not looked at {{ wesher_unseen | sort | join(', ') }}.
      Include a reachable member, or name one with -e wesher_first=NAME. If there is none, add: -e wesher_new_mesh=true
  when: wesher_members | length == 0 and wesher_unseen | length > 0 and not wesher_new_mesh | bool

- name: Look for an installed release
  ansible.builtin.stat:
    path: /opt/wesher/current
  register: wesher_current

- name: Copy the installer
  ansible.builtin.copy:
    src: "{{ wesher_installer or undef('no .run file for this architecture in ' ~ wesher_releases) }}"
    dest: /var/cache/wesher.run
    mode: "644"
  register: wesher_copied

- name: End here in check mode, because the next steps need the new release
  ansible.builtin.meta: end_host
  when: ansible_check_mode and wesher_copied is changed

- name: Install wesher # every time, because that also completes an interrupted upgrade
  ansible.builtin.command: sh /var/cache/wesher.run
  register: wesher_installed
  changed_when: >-
    'wesher ' ~ wesher_current.stat.lnk_target | default('') ~ ' is installed' not in wesher_installed.stdout
    or 'Restarting' in wesher_installed.stdout

- name: Apply the options
  ansible.builtin.command:
    argv: "{{ ['wesher', 'set'] + wesher_options.items() | map('join', '=') | list }}"
  register: wesher_set
  changed_when: wesher_set.stdout != 'nothing has changed'
  when: wesher_options | length > 0

- name: Apply the mesh file
  ansible.builtin.command:
    cmd: wesher set --file -
    stdin: "{{ lookup('file', wesher_mesh_file) }}"
  register: wesher_file_set
  changed_when: wesher_file_set.stdout != 'nothing has changed'
  when: wesher_mesh_file | length > 0

- name: Start the member that gives the token
  ansible.builtin.systemd:
    name: wesher
    enabled: true
    state: started
  when: inventory_hostname == wesher_inviter

- name: Get a token
  ansible.builtin.command: wesher invite {{ '--at ' ~ wesher_at if wesher_at and wesher_inviter == wesher_first else '' }}
  delegate_to: "{{ wesher_inviter }}"
  run_once: true
  register: wesher_token
  changed_when: false
  failed_when: false
  no_log: true

- name: Join the mesh # this only changes something if it also starts or restarts the service
  ansible.builtin.shell:
    cmd: systemctl show -p InvocationID wesher && wesher join && systemctl show -p InvocationID wesher
    stdin: "{{ wesher_token.stdout }}"
  register: wesher_joined
  changed_when: wesher_joined.stdout_lines[:1] != wesher_joined.stdout_lines[-1:]
  failed_when: false
  no_log: true
  when: inventory_hostname != wesher_inviter and wesher_token.rc | default(1) == 0

- name: Show why a machine is not in the mesh
  ansible.builtin.fail:
    msg: "{{ wesher_joined.stderr | default(wesher_token.stderr) }}"
  when: wesher_token.rc | default(0) != 0 or wesher_joined.rc | default(0) != 0

- name: Check that the settings are in force # another task may have written /etc/default/wesher
  ansible.builtin.command: wesher service verify wesher
  changed_when: false
