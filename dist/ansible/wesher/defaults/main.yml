# wesher_first: the machine that begins the mesh
wesher_new_mesh: false # pass this with -e to start a mesh in a run that doesn't reach every machine
wesher_at: "" # public address of `wesher_first`, if a cloud translates it and other machines are elsewhere
wesher_options: {} # settings for `wesher set`, such as {metrics: "overlay:17946"}
wesher_mesh_file: "" # on the controller; a new machine has its access rules and owners from it before it joins
wesher_releases: "{{ role_path }}/../../out" # directory on the controller with the .run files

# The newest one for the machine's architecture. Its numbers are compared as such, so that build 10 comes after 9.
# "rc" counts as 0 and a hyphen as 1, so that 1.0.0rc2-5 comes before 1.0.0-1.
wesher_installer: >-
  {% set architecture = {'x86_64': 'amd64', 'aarch64': 'arm64'}.get(ansible_facts.architecture) -%}
  {% set files = query('fileglob', wesher_releases ~ '/wesher-*-' ~ architecture ~ '.run') -%}
  {% set ranked = files | map('replace', 'rc', ' 0 ') | map('replace', '-', ' 1 ') -%}
  {% set numbers = ranked | map('regex_findall', '[0-9]+') | map('map', 'int') | map('list') -%}
  {{ (numbers | zip(files) | max | last) if files else '' }}
