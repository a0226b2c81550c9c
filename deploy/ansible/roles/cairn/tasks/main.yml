- name: Check the play
  ansible.builtin.assert:
    that: [cairn_package != "", ansible_limit is not defined]
    fail_msg: Set cairn_package, and omit --limit. A host that sees no member in the play would create a second cluster.
    quiet: true

- name: Copy Cairn's package
  ansible.builtin.copy:
    src: "{{ cairn_package }}"
    dest: /var/cache/cairn.deb
    mode: "0644"

- name: Install the database
  ansible.builtin.apt:
    name: "{{ cairn_database_packages }}"

- name: Install Cairn
  ansible.builtin.apt:
    deb: /var/cache/cairn.deb

- name: Ask whether this host is a member
  ansible.builtin.command: cairn node ls
  register: cairn_nodes
  changed_when: false
  failed_when: false

- name: List the members
  ansible.builtin.set_fact:
    cairn_members: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr('cairn_nodes.rc', 'eq', 0)
        | map(attribute='inventory_hostname') | list }}

- name: Refuse to continue without a host, because it may be the only member
  ansible.builtin.assert:
    that: cairn_members or ansible_play_hosts == ansible_play_hosts_all
    fail_msg: No host is a member of a cluster, and some have failed. Repair them, and run the play again.
    quiet: true

- name: Create the cluster
  ansible.builtin.include_tasks: run.yml
  vars:
    cairn_command: "cairn setup {{ cairn_setup | map('quote') | join(' ') }} --no-wait"
    cairn_variables: "{{ cairn_secrets }}"
  when: not cairn_members and inventory_hostname == ansible_play_hosts_all[0]

- name: Join the cluster
  when: inventory_hostname not in (cairn_members or ansible_play_hosts_all[:1])
  block:
    - name: Get a token
      ansible.builtin.command: cairn setup --print-join -o json
      delegate_to: "{{ (cairn_members or ansible_play_hosts_all)[0] }}"
      register: cairn_invitation
      changed_when: false
      no_log: true

    - name: Run cairn join
      ansible.builtin.include_tasks: run.yml
      vars:
        cairn_command: >-
          {{ (cairn_invitation.stdout | from_json).join }} {{ cairn_setup | intersect(['--yes', '-y']) | join(' ') }}
        cairn_variables:
          CAIRN_TOKEN: "{{ (cairn_invitation.stdout | from_json).token }}"

# A host that has joined must not run the setup, even if it has replaced the first one: it lacks cluster.yaml.
- name: Find the host that has created the cluster
  ansible.builtin.command: grep -q '^join:' /etc/cairn/node.yaml
  register: cairn_has_joined
  changed_when: false
  failed_when: cairn_has_joined.rc > 1

- name: Finish the setup
  ansible.builtin.include_tasks: run.yml
  vars:
    cairn_command: "cairn setup {{ cairn_setup | map('quote') | join(' ') }} --no-wait"
    cairn_variables: "{{ cairn_secrets }}"
    cairn_must_finish: true
  when: cairn_has_joined.rc == 1
